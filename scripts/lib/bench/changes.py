"""Measure the change journal's overhead on writes, and the cost of notifying readers of a large tree.

    scripts/bench changes [--keys 100000] [--readers 5000] [--tree-readers 10] [--rows 1000000] [--rounds 5]
                          [--seconds 2]

First, the `scripts/bench kv` workload runs on one server: with the journal, with values in the journal, and without a
journal. This is repeated with ACLs, where each write records its actor.

Next, a token that can read one key in 10,000 requests its latest 100 changes out of ROWS. The result is the server's
CPU time per read, from freshly opened files.

Finally, one key out of KEYS is written while readers wait, each on its own connection. They use /v1/changes, its event
stream, `?recurse` (only TREE_READERS of them, since each receives the whole tree), or an etcd watch if etcd is in PATH.
The time runs from just before the write until the last reader has its full response. The readers run in this process
and share the server's CPUs.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import json
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from scripts.lib.bench.compare.protocols import EtcdConnection, etcd_watch
from scripts.lib.bench.compare.stores import Etcd
from scripts.lib.bench.frame import (
    DIALS_AT_ONCE,
    HTTP_PORT,
    OURS,
    START_TIMEOUT_S,
    Make,
    Server,
    allow_connections,
    count,
    fleet,
    makes,
    need_wrk,
    parser,
    until,
    wrk,
)
from scripts.lib.bench.kv import SCRIPT, VALUE_BYTES
from scripts.lib.bench.rounds import alternate, table
from tests.support.processes import AgentProcess
from tests.support.programs import Missing

RATE_GOAL, READERS_GOAL_S, NARROW_GOAL_S = 0.9, 1.0, 0.020
NARROW_ROWS, NARROW_READS = 100, 25
SETTINGS = {OURS: "", "with values": 'kv_prefixes=[""]', "without": "enabled=false"}
PREFIX = "tree/"
LAST_KEY = f"{PREFIX}~changed"
"""The last key in the tree. A reader that has seen its value has received the whole response."""
ANSWER_TIMEOUT_S = 120.0
ETCD_PER_TXN = 128
NARROW_RULES = 'key_prefix "team/" { policy = "read" }'


ROOT = "5a3e1c70-9d42-4b6e-8f15-2c7b0d9e4a61"
ACLS = f'-hcl=acl{{enabled=true default_policy="deny" tokens{{initial_management="{ROOT}" default="{ROOT}"}}}}'


def write_rates(make: Make, args: argparse.Namespace, *flags: str) -> bool:
    """Measure the write rate with and without the journal, and return whether it meets the goal."""
    with fleet(args) as agents:
        servers = {
            label: agents.cluster(make, extra=[f"-hcl=history{{{text}}}", *flags]) for label, text in SETTINGS.items()
        }
        result = alternate(
            f"kv put, 1 server{', ACLs' if flags else ''}",
            list(servers),
            args,
            lambda label, seconds: wrk(servers[label], "/", seconds, script=SCRIPT),
        )
    errors = sum(load.errors for loads in result.loads.values() for load in loads)
    return not errors and median(result.ratios("without", "rate")) >= RATE_GOAL


def narrow_read_s(make: Make, args: argparse.Namespace) -> float:
    """Return the CPU seconds to read the latest rows visible to a restricted token. These are spread evenly."""
    with fleet(args) as agents:
        (server,) = agents.cluster(make, extra=[ACLS, f"-hcl=history{{max_bytes={2**30}}}"])
        until(lambda: server.tried("GET", "/v1/acl/token/self")[0] == 200, START_TIMEOUT_S, "ACLs are not ready")
        server.put("/v1/acl/policy", json.dumps({"Name": "narrow", "Rules": NARROW_RULES}).encode())
        secret = server.call("PUT", "/v1/acl/token", b'{"Policies": [{"Name": "narrow"}]}').json()["SecretID"]
        between = max(args.rows // NARROW_ROWS, 1)
        for part in range(NARROW_ROWS):
            keys = [f"team/{part}", *(f"{PREFIX}{(part * between + n) % args.keys:07}" for n in range(between - 1))]
            server.transact([{"KV": {"Verb": "set", "Key": key, "Value": _text(b"%d" % part)}} for key in keys])
        server.request("GET", "/v1/snapshot")  # so that the start below replays nothing
        server.stop()
        server = agents.again(server)
        until(lambda: server.tried("GET", "/v1/kv/team/0")[0] == 200, START_TIMEOUT_S, "the server did not restart")
        cpu_before = _at_rest(server)
        for number in range(NARROW_READS):  # each query differs, so no response is reused
            target = f"/v1/changes?newest&limit={NARROW_ROWS}&before={2**40 + number}"
            rows = server.call("GET", target, headers={"X-Consul-Token": secret}).json()["Changes"]
            if [row["Key"] for row in rows] != [f"team/{part}" for part in range(NARROW_ROWS)]:
                raise RuntimeError(f"the narrow token received {len(rows)} rows instead of {NARROW_ROWS}")
        seconds = (server.cpu_s() - cpu_before) / NARROW_READS
    print(f"the newest {NARROW_ROWS} of {args.rows} rows for a narrow token: {seconds * 1e3:.1f} ms of processor time")
    return seconds


def _at_rest(server: Server) -> float:
    """Wait until the server is almost idle, and return its CPU time in seconds."""
    last_cpu_s = -1.0
    while server.cpu_s() - last_cpu_s > 0.03:
        last_cpu_s = server.cpu_s()
        time.sleep(0.5)
    return server.cpu_s()


@dataclass(frozen=True)
class Way:
    """One way for readers to learn of a write. `ask` builds a reader's next request, and `write` sets the key."""

    title: str
    server: AgentProcess
    port: int
    readers: int
    ask: Callable[[], bytes]
    write: Callable[[bytes], None]


class Reader(asyncio.Protocol):
    """Waits for the bytes that `Round` expects."""

    def __init__(self, state: Round, request: bytes) -> None:
        self._round, self._request, self._end = state, request, b""
        self._has_it = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        state = self._round
        state.received += len(data)
        self._end = (self._end + data[-1024:])[-1024:]
        if not self._has_it and any(marker in self._end for marker in state.expected):
            self._has_it = True
            state.missing -= 1
            if not state.missing:
                state.done.set_result(time.perf_counter())


class Round:
    """One write and its readers."""

    def __init__(self, readers: int, value: bytes) -> None:
        self.missing, self.received = readers, 0
        self.expected = (value, base64.b64encode(value))
        self.done: asyncio.Future[float] = asyncio.get_running_loop().create_future()


async def one_round(scenario: Way) -> tuple[float, float, float]:
    """Write once. Return the seconds until the last reader is notified, bytes per reader and server CPU seconds."""
    loop, value, request = asyncio.get_running_loop(), b"at %d" % time.time_ns(), scenario.ask()
    state, transports = Round(scenario.readers, value), []
    try:
        for begin in range(0, scenario.readers, DIALS_AT_ONCE):
            dials = (
                loop.create_connection(lambda: Reader(state, request), scenario.server.address, scenario.port)
                for _ in range(min(DIALS_AT_ONCE, scenario.readers - begin))
            )
            transports += [transport for transport, _ in await asyncio.gather(*dials)]
        cpu_before = -1.0
        while scenario.server.cpu_s() - cpu_before > 0.03:  # until all readers are blocked
            cpu_before = scenario.server.cpu_s()
            await asyncio.sleep(0.5)
        state.received, cpu_before, started_at = 0, scenario.server.cpu_s(), time.perf_counter()
        await asyncio.to_thread(scenario.write, value)
        ended_at = await asyncio.wait_for(state.done, ANSWER_TIMEOUT_S)
        return ended_at - started_at, state.received / scenario.readers, scenario.server.cpu_s() - cpu_before
    finally:
        for transport in transports:
            transport.abort()
        await asyncio.sleep(0.5)


def measured(way: Way, rounds: int) -> dict[str, str]:
    """Run the rounds and return their medians as a table row."""
    seconds, size, cpu_s = map(median, zip(*(asyncio.run(one_round(way)) for _ in range(rounds)), strict=True))
    row = {"way": way.title, "readers": f"{way.readers}", "last notified, ms": f"{seconds * 1e3:.1f}"}
    row |= {"bytes each": f"{size:.0f}", "server cpu, ms": f"{cpu_s * 1e3:.0f}"}
    print(*row.values(), sep="; ", flush=True)
    return row


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _keys(count: int) -> list[str]:
    return [*(f"{PREFIX}{number:07}" for number in range(count - 1)), LAST_KEY]


def ways_of_an_agent(server: Server, args: argparse.Namespace) -> list[Way]:
    """Write the tree to the server, and return the ways to watch it."""
    value = _text(b"v" * VALUE_BYTES)
    server.transact([{"KV": {"Verb": "set", "Key": key, "Value": value}} for key in _keys(args.keys)])

    def way(title: str, readers: int, target: str, header: str = "") -> Way:
        def ask() -> bytes:
            index = json.loads(server.request("GET", f"/v1/kv/{LAST_KEY}")[1])[0]["ModifyIndex"]
            return f"GET {target}&index={index} HTTP/1.1\r\nHost: {server.address}\r\n{header}\r\n".encode()

        title = f"{server.make.label}, {title}"
        return Way(title, server, HTTP_PORT, readers, ask, lambda data: server.put(f"/v1/kv/{LAST_KEY}", data))

    scenarios = [way("?recurse", readers, f"/v1/kv/{PREFIX}?recurse") for readers in (1, args.tree_readers)]
    if server.make.label == OURS:
        target = f"/v1/changes?values&prefix={PREFIX}"
        scenarios += [way("/v1/changes", readers, target) for readers in (1, args.readers)]
        scenarios.append(way("event stream", args.readers, target, "Accept: text/event-stream\r\n"))
    return scenarios


def rows_of_etcd(args: argparse.Namespace) -> list[dict[str, str]]:
    """Measure watches on a single etcd server. Raises Missing."""
    with tempfile.TemporaryDirectory(prefix="bench-", dir=args.data) as folder:
        store = Etcd([f"{args.net}.201"], Path(folder))
        (server,) = store.servers

        def put(keys: list[str], value: bytes) -> None:
            puts = [{"requestPut": {"key": _text(key.encode()), "value": _text(value)}} for key in keys]
            reply = server.call("POST", "/v3/kv/txn", json.dumps({"success": puts}).encode())
            if reply.status != 200:
                raise RuntimeError(f"etcd refused a write: {reply.body[:300]!r}")

        server.start()
        try:
            until(lambda: "ready to serve client" in server.log(), START_TIMEOUT_S, "etcd did not become ready")
            keys = _keys(args.keys)
            for begin in range(0, len(keys), ETCD_PER_TXN):
                put(keys[begin : begin + ETCD_PER_TXN], b"v" * VALUE_BYTES)
            title, make_request = f"etcd {store.version()}, watch", lambda: etcd_watch(PREFIX.encode())
            return [
                measured(
                    Way(title, server, EtcdConnection.port, readers, make_request, lambda data: put([LAST_KEY], data)),
                    args.rounds,
                )
                for readers in (1, args.readers)
            ]
        finally:
            server.kill()


def main(arguments: list[str]) -> int:
    """Run the write benchmarks, then the read benchmarks."""
    options = parser(__doc__, rounds=5, seconds=2)
    options.add_argument("--keys", type=count, default=100_000)
    options.add_argument("--readers", type=count, default=5000)
    options.add_argument("--tree-readers", type=count, default=10)
    options.add_argument("--rows", type=count, default=1_000_000)
    args = options.parse_args(arguments)
    need_wrk()
    allow_connections(2 * args.readers)
    rows = []
    with makes(args) as builds:
        goals = {f"writes keep {RATE_GOAL:g} of their rate": write_rates(builds[0], args)}
        goals[f"with ACLs, writes keep {RATE_GOAL:g} of their rate"] = write_rates(builds[0], args, ACLS)
        is_cheap = narrow_read_s(builds[0], args) < NARROW_GOAL_S
        goals[f"a narrow token's newest rows take under {NARROW_GOAL_S * 1e3:g} ms"] = is_cheap
        for make in builds:
            with fleet(args) as agents:
                extra = [f"-hcl=limits{{http_max_conns_per_client={2 * args.readers + 200}}}"]
                extra += [f'-hcl=history{{kv_prefixes=["{PREFIX}"]}}'] if make.label == OURS else []
                (server,) = agents.cluster(make, extra=extra)
                rows += [measured(scenario, args.rounds) for scenario in ways_of_an_agent(server, args)]
    our_rows = [row for row in rows if row["way"].startswith(OURS) and "recurse" not in row["way"]]
    slowest_s = max(float(row["last notified, ms"]) for row in our_rows) / 1e3
    goals[f"all readers receive a change within {READERS_GOAL_S:g} s"] = slowest_s <= READERS_GOAL_S
    try:
        rows += rows_of_etcd(args)
    except Missing as error:
        print(f"without etcd: {error}")
    missed_goals = [goal for goal, is_met in goals.items() if not is_met]
    print(f"\n{table(rows)}\n", *(f"missed: {goal}" for goal in missed_goals), sep="\n")
    print(f"{len(goals) - len(missed_goals)} passed, {len(missed_goals)} failed")
    return 1 if missed_goals else 0
