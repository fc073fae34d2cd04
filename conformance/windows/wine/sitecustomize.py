"""Replaces what Windows has and Wine 8 lacks."""

import os
import socket
import sys

os.getppid = lambda: 1
for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT"):
    vars(socket).pop(name, None)
sys.modules["_wmi"] = None
