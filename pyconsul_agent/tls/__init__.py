"""Certificates, keys and TLS, on top of `env`."""
