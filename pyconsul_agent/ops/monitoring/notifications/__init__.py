"""Notifications about failing services, nodes and findings (docs/guides/notifications.md)."""
