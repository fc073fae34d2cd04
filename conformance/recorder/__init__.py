"""Records HTTP, DNS, CLI and ACL scenarios from a Consul binary. `scripts/record` is its command."""
