"""Mutual TLS between services, for applications (`Consul.tls`) and the built-in proxy.

Start reading at `service` and `credentials`. `listeners`, `routes` and `relay` handle proxied connections.
"""
