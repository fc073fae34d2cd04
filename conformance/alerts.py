"""What the tests of the production and Compose guides expect of the receiver that those guides set up."""

from __future__ import annotations

import re
from collections.abc import Callable

from tests.support.processes import ROOT
from tests.support.waiting import wait_for

RECEIVER_PROGRAM = ROOT / "conformance" / "receiver.py"
SMALL_QUOTA = "limits { state_max_bytes = 1048576 }"
"""Stands in for the default quota, which follows from the memory and would take minutes to fill."""
FILL_QUOTA = "for n in 1 2 3; do head -c 400000 /dev/zero | pyconsul kv put fill/$n -; done"
"""Writes more than `SMALL_QUOTA`. Run it before that limit is set."""
NO_WEB = "CRITICAL in dc1: Service web has no instances"
MESSAGE_TIMEOUT_S = 270
"""The guides' `after` of two minutes, and 150 s to detect and send a problem."""


def receiver_urls(host: str) -> dict[str, str]:
    """Return the replacements that point a guide's configuration at the receiver program."""
    return {"https://hooks.slack.com": f"http://{host}:9000", "https://hc-ping.com": f"http://{host}:9000"}


def monitor_url(host: str) -> dict[str, str]:
    """Return the replacement that points only a heartbeat monitor's URL at the receiver program."""
    return {"https://hc-ping.com": f"http://{host}:9000"}


def wait_for_message(received: Callable[[], str], pattern: str) -> None:
    """Wait until a line of the receiver's output begins with the pattern."""
    wait_for(
        lambda: re.search(f"^{pattern}", received(), re.MULTILINE),
        f"the message {pattern}",
        timeout_s=MESSAGE_TIMEOUT_S,
        every_s=1,
        detail=received,
    )
