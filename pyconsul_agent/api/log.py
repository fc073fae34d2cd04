"""The client's logger. It has its own module so that short-lived commands can avoid importing `logging`."""

from __future__ import annotations

import logging

LOG = logging.getLogger("pyconsul_agent")
"""The logger for background failures, which cannot be raised to a caller."""
