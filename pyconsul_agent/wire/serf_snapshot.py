"""The format of serf's `<data-dir>/serf/local.snapshot`, which a restarted agent uses to find its peers.

It is an append-only text file with one record per line::

    alive: <name> <ip:port>     not-alive: <name>     leave
    clock: <n>     event-clock: <n>     query-clock: <n>

`coordinate: ...` lines from old agents and `# ...` lines are skipped. A name may contain spaces, so the address is the
text after the last space. `serf.snapshot` decides what to write, and the driver performs the disk I/O.
"""

from __future__ import annotations

from pyconsul_agent.primitives.record import Record, field

SNAPSHOT_CLOCK_MAX = (1 << 64) - 1


class SnapshotState(Record):
    """The contents of a snapshot: each alive node's last known "ip:port", and three clocks (0 if unknown)."""

    alive: dict[str, str] = field(default_factory=dict)
    clock: int = 0
    event_clock: int = 0
    query_clock: int = 0
    odd_lines: int = 0
    """The number of invalid lines that were skipped."""


def alive_line(name: str, address: str) -> str:
    """Return the line for an alive node. `address` is "ip:port", with IPv6 in brackets."""
    return f"alive: {name} {address}\n"


def not_alive_line(name: str) -> str:
    """Return the line for a node that left or failed."""
    return f"not-alive: {name}\n"


def clock_line(value: int) -> str:
    """Return the line for the member clock."""
    return f"clock: {value}\n"


def event_clock_line(value: int) -> str:
    """Return the line for the user event clock."""
    return f"event-clock: {value}\n"


def query_clock_line(value: int) -> str:
    """Return the line for the query clock."""
    return f"query-clock: {value}\n"


LEAVE_LINE = "leave\n"


def render(state: SnapshotState) -> str:
    """Return a compacted file from which `replay` reproduces `state`."""
    lines = [alive_line(name, address) for name, address in sorted(state.alive.items())]
    lines += [clock_line(state.clock), event_clock_line(state.event_clock), query_clock_line(state.query_clock)]
    return "".join(lines)


def replay(text: str, *, rejoin_after_leave: bool) -> SnapshotState:
    """Parse a snapshot file. An incomplete last line is ignored; invalid lines are counted and skipped."""
    alive_addresses: dict[str, str] = {}
    clocks = {"clock": 0, "event-clock": 0, "query-clock": 0}
    bad_line_count = 0
    for line in text.split("\n")[:-1]:
        kind, _, rest = line.partition(": ")
        if kind == "alive":
            name, separator, address = rest.rpartition(" ")
            if separator:
                alive_addresses[name] = address
            else:
                bad_line_count += 1
        elif kind == "not-alive":
            alive_addresses.pop(rest, None)
        elif kind in clocks:
            if rest.isascii() and rest.isdigit() and len(rest) <= 20 and int(rest) <= SNAPSHOT_CLOCK_MAX:
                clocks[kind] = int(rest)
            else:
                bad_line_count += 1
        elif line == "leave":
            if not rejoin_after_leave:
                alive_addresses.clear()
                clocks = dict.fromkeys(clocks, 0)
        elif kind != "coordinate" and not line.startswith("#"):
            bad_line_count += 1
    return SnapshotState(alive_addresses, clocks["clock"], clocks["event-clock"], clocks["query-clock"], bad_line_count)
