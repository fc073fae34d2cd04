"""Mutual TLS between services: for applications (`Consul.tls`) and for the built-in proxy."""
