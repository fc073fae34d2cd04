"""Tests that run unmodified third-party clients against a pyconsul agent."""
