"""The README's example cluster (three servers and a client), checked step by step: `scripts/cluster --check`."""
