"""Finds where our agent differs from Consul, by sending both the same random writes (docs/internals/testing.md)."""
