"""Checkers that only tests and `scripts/torture` use. They work like those in `pyconsul_agent.sim.checkers`."""
