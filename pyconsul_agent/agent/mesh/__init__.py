"""Watches what this agent's proxies and gateways need."""
