"""HTTP API tests: recorded scenarios, and filters compared with Consul's."""
