"""Service mesh tests: Envoy, proxies and the CA."""
