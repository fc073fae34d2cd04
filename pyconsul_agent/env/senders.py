"""Keeps a held write from starting after its sender has hung up.

A client gives up on a write that waits for a restart or a leader, and sends a newer value. When the wait ends, the two
writes resume in any order. If the abandoned one came second, it would undo a write that was acknowledged.

The HTTP server gives each write's job its `has_sender_hung_up`, and every hold ends with `drop_if_abandoned`.
A write that was never held still runs, because a client that closes only its sending side looks the same.
"""

from __future__ import annotations

import asyncio

from pyconsul_agent.env.inline import Job
from pyconsul_agent.errors import WriteAbandoned


def drop_if_abandoned() -> None:
    """Raise WriteAbandoned if this task handles a write whose sender has hung up."""
    job: object = asyncio.current_task()
    if isinstance(job, Job) and job.has_sender_hung_up is not None and job.has_sender_hung_up():
        raise WriteAbandoned
