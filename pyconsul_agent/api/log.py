"""The client's logger. It stands alone so that short commands need not import `logging`."""

import logging

LOG = logging.getLogger("pyconsul_agent")
"""For failures in the background, which no caller can be told."""
