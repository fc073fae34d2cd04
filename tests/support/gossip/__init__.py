"""Simulators of gossip pools, for tests and measurements: pool.py runs the cores, script.py the named scenarios."""
