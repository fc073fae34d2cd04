"""`lock -show` and `lock -break`: list the holders of a lock or semaphore, and forcibly release it."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.api.endpoints.kv_calls import read_key
from pyconsul_agent.api.endpoints.sessions import Sessions
from pyconsul_agent.api.locking.semaphores import SEMAPHORE_FLAGS, SEMAPHORE_KEY
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.diffs import printable
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.http_api import API, call
from pyconsul_agent.cli.listings import fail_on_api_error
from pyconsul_agent.cli.tables import columnize
from pyconsul_agent.wire.go.gotypes import quote

Holder = dict[str, str]


def run_holders(context: Context, arguments: Sequence[str]) -> int:
    """Show the holders under a prefix. With -break, destroy their sessions."""
    if len(arguments) != 1:
        return context.print_error(
            "-show and -break take the lock's prefix or key, and cannot be combined with a command"
        )
    api = context.api()
    prefix = arguments[0].strip("/")
    as_json = context.wants_json()
    with fail_on_api_error(api, "key:read on the prefix", "Error reading the lock"):
        holders = _fetch_holders(api, prefix)
    if context.on("break"):
        for holder in holders:
            with fail_on_api_error(
                api, "session:write on the holder's node", f"Error destroying session {holder['Session']}"
            ):
                api.body(call(Sessions.destroy, holder["Session"]))
    if as_json:
        context.print_json(holders)
    elif not holders:
        context.print_line(f"No session holds a lock at {quote(prefix)}")
    else:
        columns = ("Key", "Node", "Session", "Name")
        context.print_line(columnize([columns, *([printable(holder[name]) for name in columns] for holder in holders)]))
        if context.on("break"):
            context.print_line(
                "Destroyed the sessions above, which also releases their other locks. "
                "The next holder may have to wait for the lock delay, by default 15 seconds."
            )
    return 0


def _fetch_holders(api: API, prefix: str) -> list[Holder]:
    """Return the holders of the lock key under this prefix, and of the key named exactly `prefix`."""
    holders = []
    for key in dict.fromkeys(filter(None, (f"{prefix}/{SEMAPHORE_KEY}".lstrip("/"), prefix))):
        for entry in api.json(call(read_key, key, {}), absent=404) or ():
            for session_id in _sessions_of(entry):
                sessions = api.json(call(Sessions.get, session_id))
                if not sessions and entry["Flags"] == SEMAPHORE_FLAGS:
                    continue  # a semaphore lists a dead holder until the next contender removes it
                session = sessions[0] if sessions else {"Node": "(hidden by ACLs)", "Name": ""}
                holders.append({"Key": key, "Node": session["Node"], "Session": session_id, "Name": session["Name"]})
    return holders


def _sessions_of(entry: Mapping[str, Any]) -> list[str]:
    if entry["Flags"] != SEMAPHORE_FLAGS:
        return [entry["Session"]] if entry.get("Session") else []
    try:
        return [str(holder) for holder in json.loads(base64.b64decode(entry["Value"] or "e30=")).get("Holders") or ()]
    except ValueError, AttributeError, TypeError:
        raise Failure(
            f"Error reading the lock: the key {quote(entry['Key'])} does not contain a valid semaphore"
        ) from None
