"""The composition of an agent: from options and an `Env` to a running agent, and the process around it.

Begin with `process.run`, then `compose`, which starts and stops what `factories` makes. Work that spans several parts
is here too: `reload`, `findings`, `enrollment` and `restore`.
"""

from pyconsul_agent.app.process import run

__all__ = ["run"]
