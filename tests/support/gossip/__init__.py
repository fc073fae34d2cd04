"""Gossip simulators for tests and benchmarks. pool.py runs the protocol cores, and script.py runs scenarios."""
