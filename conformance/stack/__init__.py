"""The recipes of the manual, word for word, on the cluster that its production page builds."""
