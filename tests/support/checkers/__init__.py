"""Checkers that only tests and `scripts/torture` use. They work as those of `pyconsul_agent.sim.checkers` do."""
