"""Records HTTP, DNS and CLI scenarios from a Consul binary. `scripts/record` is its command."""
