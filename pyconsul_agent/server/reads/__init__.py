"""Runs a read: consistency, blocking, and the caches of replies."""
