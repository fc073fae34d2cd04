"""How long an HTTP client may keep the server waiting."""

from __future__ import annotations

from pyconsul_agent.structs.base import record


@record
class Timeouts:
    """None of them limits a handler, so a blocking query waits as long as it asks to."""

    head_s: float = 10.0
    """For the whole head of a request."""
    body_s: float = 60.0
    """From one part of a body to the next."""
    write_s: float = 60.0
    """Until the client takes more of its answer."""
    idle_s: float = 120.0
    """Between requests."""
