"""Tests that run the manual's recipes verbatim, on the cluster from the production guide."""
