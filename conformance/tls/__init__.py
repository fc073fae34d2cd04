"""TLS tests: recorded scenarios, and `auto_encrypt` with Consul agents."""
