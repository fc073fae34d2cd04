"""`python -m pyconsul_agent.simulate`, the public entry point for the simulator in `sim/__main__.py`."""

from __future__ import annotations

import sys

from pyconsul_agent.sim.__main__ import main

__all__ = ["main"]

if __name__ == "__main__":
    sys.exit(main())
