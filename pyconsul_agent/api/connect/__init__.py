"""Mutual TLS between services: for applications (`Consul.tls`) and for the built-in proxy.

Begin with `service` and `credentials`. `listeners`, `routes` and `relay` carry a proxy's connections.
"""
