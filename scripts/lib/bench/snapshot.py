"""Measure snapshots of a large state: save, restore and restart times, memory use and event loop stalls.

    scripts/bench snapshot [--keys 100000] [--value-bytes 100] [--rounds 3] [--check]
    python -m scripts.lib.bench.snapshot ...

One pyconsul server runs on loopback, with its data directory on disk. The state is loaded by restoring a generated
archive. During each operation, a client polls `/v1/status/leader` continuously, and its longest wait is reported as the
stall. With `--check`, the limits in docs/internals/reliability.md determine the exit code.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import Configuration, Server, SnapshotMeta
from pyconsul_agent.wire.msgpack import encode, pack
from pyconsul_agent.wire.snapshot import write_archive
from tests.support.processes import HTTP_PORT, AgentProcess, words_of
from tests.support.waiting import wait_for

START_TIMEOUT_S = 60.0
REQUEST_TIMEOUT_S = 60.0
PAUSE_S = 0.002
BOUNDS = {
    "save s": 2.0, "save stall ms": 50.0, "restore s": 5.0, "restore stall ms": 50.0, "restart http s": 0.5,
    "restart data s": 3.0, "RSS MiB": 200.0,
}  # fmt: skip


def archive_of(keys: int, value_bytes: int) -> bytes:
    """Build a snapshot archive with the given number of keys."""
    value = b"v" * value_bytes
    parts = [pack({"LastIndex": keys + 10})]
    for number in range(keys):
        row = DirEntry(key=b"bench/%07d" % number, value=value, create_index=number + 10, modify_index=number + 10)
        parts.append(b"\x02" + encode(row))
    parts.append(b"\x10" + pack({"Key": "kvs", "Value": keys + 10}))
    parts.append(b"\x1d" + pack({"ChunkMap": {}}))
    state = b"".join(parts)
    meta = SnapshotMeta(
        id=f"2-{keys + 10}-1", index=keys + 10, term=2, size=len(state), configuration_index=1,
        configuration=Configuration(servers=(Server(id="a", address="127.0.0.1:8300"),)),
    )  # fmt: skip
    return b"".join(write_archive(meta, [state], 1))


class Agent(AgentProcess):
    """The server being measured."""

    def __init__(self, address: str, folder: str, python: str) -> None:
        words = words_of(
            (python, "-m", "pyconsul_agent"), "bench", address, f"{folder}/data",
            "-server", "-bootstrap-expect=1", "-hcl=performance { raft_multiplier = 1 }",
        )  # fmt: skip
        super().__init__(words, address, Path(folder) / "log")

    def until(self, method: str, path: str, body: bytes = b"", *, any_status: bool = False) -> None:
        """Retry a request until it returns 200 or, with `any_status`, until there is any response."""

        def answered() -> bool:
            status = self.call(method, path, body).status
            return any_status or status == 200

        wait_for(answered, timeout_s=START_TIMEOUT_S, every_s=0.005, what=path)

    def memory_mib(self, name: str = "VmRSS") -> float:
        """Return the server's resident memory in MiB."""
        return self.memory_kib(name) / 1024


@contextmanager
def stalls(agent: Agent) -> Iterator[list[float]]:
    """Poll the agent from a separate process while the block runs, and collect the latencies in milliseconds."""
    stalls_ms: list[float] = []
    code = (
        "import http.client,sys,time,select\n"
        f"c=http.client.HTTPConnection({agent.address!r},{HTTP_PORT})\n"
        "w=[]\n"
        "print('go',flush=True)\n"
        "while not select.select([sys.stdin],[],[],0)[0]:\n"
        "    t=time.perf_counter();c.request('GET','/v1/status/leader');c.getresponse().read()\n"
        f"    w.append((time.perf_counter()-t)*1000);time.sleep({PAUSE_S})\n"
        "print(*w)\n"
    )
    prober = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert prober.stdout is not None
    prober.stdout.readline()
    try:
        yield stalls_ms
    finally:
        out, _ = prober.communicate("stop")
        stalls_ms += [float(word) for word in out.split()]


def measured(agent: Agent, archive: bytes) -> dict[str, float]:
    """Run one round on a running server."""
    figures: dict[str, float] = {}
    with stalls(agent) as stalls_ms:
        started_at, cpu = time.monotonic(), agent.cpu_s()
        restore_reply = agent.call("PUT", "/v1/snapshot", archive, timeout_s=REQUEST_TIMEOUT_S)
        figures["restore s"], figures["restore cpu s"] = time.monotonic() - started_at, agent.cpu_s() - cpu
    if restore_reply.status != 200:
        raise RuntimeError(f"restore: {restore_reply.status} {restore_reply.body!r}")
    figures["restore stall ms"] = max(stalls_ms)
    agent.until("PUT", "/v1/kv/bench/one-more", b"x")
    with stalls(agent) as stalls_ms:
        started_at, cpu = time.monotonic(), agent.cpu_s()
        save_reply = agent.call("GET", "/v1/snapshot", timeout_s=REQUEST_TIMEOUT_S)
        figures["save s"], figures["save cpu s"] = time.monotonic() - started_at, agent.cpu_s() - cpu
    if save_reply.status != 200:
        raise RuntimeError(f"save: {save_reply.status}")
    figures["save stall ms"], figures["archive MiB"] = max(stalls_ms), len(save_reply.body) / 2**20
    figures["RSS MiB"] = agent.memory_mib()
    figures["peak MiB"] = agent.memory_mib("VmHWM")
    agent.kill()
    started_at = time.monotonic()
    agent.start()
    agent.until("GET", "/v1/status/leader", any_status=True)
    figures["restart http s"], figures["restart http cpu s"] = time.monotonic() - started_at, agent.cpu_s()
    agent.until("GET", "/v1/kv/bench/0000001")
    figures["restart data s"] = time.monotonic() - started_at
    figures["RSS restarted MiB"] = agent.memory_mib()
    return figures


def main(arguments: list[str]) -> int:
    """Run the rounds and print medians."""
    parser = argparse.ArgumentParser(prog="scripts/bench snapshot", description=__doc__.split("\n")[0])
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--address", default="127.0.78.11")
    parser.add_argument("--data", default="/var/tmp", help="where to put the data directory; use a real disk")
    parser.add_argument("--python", default=sys.executable)
    parser.add_argument("--check", action="store_true", help="fail when a bound is exceeded")
    args = parser.parse_args(arguments)
    archive = archive_of(args.keys, args.value_bytes)
    rounds: list[dict[str, float]] = []
    for number in range(args.rounds):
        with tempfile.TemporaryDirectory(prefix="bench-", dir=args.data) as folder:
            agent = Agent(args.address, folder, args.python)
            try:
                agent.start()
                agent.until("PUT", "/v1/kv/first", b"x")
                rounds.append(measured(agent, archive))
            finally:
                agent.kill()
        print(
            f"round {number + 1}: {json.dumps({key: round(value, 3) for key, value in rounds[-1].items()})}", flush=True
        )
    exceeded_count = 0
    for name in rounds[0]:
        median = statistics.median(row[name] for row in rounds)
        bound = BOUNDS.get(name)
        exceeded_count += bound is not None and median > bound
        note = "" if bound is None else f"  (at most {bound:g}{'' if median <= bound else ', EXCEEDED'})"
        print(f"{name:20} median {median:8.3f}  max {max(row[name] for row in rounds):8.3f}{note}", flush=True)
    return 1 if args.check and exceeded_count else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
