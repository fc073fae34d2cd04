"""Keeps the running program registered as a service."""
