"""The client's methods and rows, one module for each group of routes."""
