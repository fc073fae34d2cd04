"""Registers the Docker containers of this host as services.

`description` reads a container's labels and environment; `registration` watches the Docker Engine.
"""
