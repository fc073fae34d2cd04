"""Notifications about failing services, nodes and findings (docs/internals/monitoring.md)."""
