"""Run 1,000 checks on one client agent every 10 s, split evenly between HTTP, TCP and scripts.

    scripts/bench checks [--checks 1000] [--seconds 60]

A server and a client agent run from this checkout. The check targets run in this process and record each probe. The
output shows the client's event loop lag (measured inside the agent), the CPU use of the agent and its scripts, the
number of missed or late check runs, and whether anti-entropy wrote to the catalog although nothing had changed. On a
shared machine, treat the figures as upper bounds. The exit code is 1 if a goal is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from pathlib import Path

from tests.support.processes import OURS, AgentProcess, processor_s, words_of
from tests.support.waiting import wait_for

LAG_P99_S_MAX = 0.05
CPU_SHARE_MAX = 0.6
LATE_S = 1.0
"""A check run is late if it starts this long after it was due. After a whole interval, it counts as missed."""

SAMPLER = """
import asyncio, json, sys, time
from pyconsul_agent.app import process
from pyconsul_agent.cli.main import main
inner = process._run
async def sampled(*arguments):
    samples = []
    def queued():
        with open("/proc/thread-self/schedstat") as file:
            return int(file.read().split()[1]) / 1e9
    async def sample():
        while True:
            began, waited = time.monotonic(), queued()
            await asyncio.sleep(0.01)
            samples.append((began, time.monotonic() - began - 0.01, queued() - waited))
    task = asyncio.create_task(sample())
    try:
        return await inner(*arguments)
    finally:
        task.cancel()
        with open(sys.argv.pop(), "w") as file:
            json.dump(samples, file)
process._run = sampled
path = sys.argv.pop(1)
arguments = sys.argv[1:]
sys.argv.append(path)
sys.exit(main(arguments))
"""
"""A program that runs an agent and records how late its event loop wakes from 10 ms sleeps.

It also records how much of that delay was spent waiting for a CPU.
"""


class Targets:
    """The targets of the HTTP and TCP checks. They run in their own thread and record the time of each probe."""

    def __init__(self, ports: int) -> None:
        self.asked: dict[str, list[float]] = defaultdict(list)
        self.http_port = 0
        self.tcp_ports: list[int] = []
        ready = threading.Event()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, args=(ports, ready), daemon=True)
        self._thread.start()
        ready.wait()

    def _run(self, ports: int, ready: threading.Event) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_until_complete(self._listen(ports))
        ready.set()
        self._loop.run_forever()

    async def _listen(self, ports: int) -> None:
        probe_times = self.asked

        class HTTP(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                self.transport = transport

            def data_received(self, data: bytes) -> None:
                probe_times[data.split(b" ", 2)[1].decode()].append(time.monotonic())
                assert isinstance(self.transport, asyncio.Transport)
                self.transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok")
                self.transport.close()

        def tcp(port: int) -> type[asyncio.Protocol]:
            class TCP(asyncio.Protocol):
                def connection_made(self, transport: asyncio.BaseTransport) -> None:
                    probe_times[f"tcp {port}"].append(time.monotonic())

            return TCP

        server = await self._loop.create_server(HTTP, "127.0.0.1", 0)
        self.http_port = server.sockets[0].getsockname()[1]
        for _ in range(ports):
            protocols: list[type[asyncio.Protocol]] = []
            server = await self._loop.create_server(lambda protocols=protocols: protocols[0](), "127.0.0.1", 0)  # type: ignore[misc]
            port = server.sockets[0].getsockname()[1]
            protocols.append(tcp(port))
            self.tcp_ports.append(port)

    def close(self) -> None:
        """Stop the thread."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()


def configuration(count: int, targets: Targets, folder: Path, interval_s: int) -> dict[str, object]:
    """Build the check definitions, a third of each kind. Each script check appends a timestamp to a file."""
    checks: list[dict[str, object]] = []
    for number in range(count):
        check: dict[str, object] = {"id": f"c{number}", "name": f"c{number}", "interval": f"{interval_s}s"}
        if number % 3 == 0:
            check["http"] = f"http://127.0.0.1:{targets.http_port}/{number}"
        elif number % 3 == 1:
            check["tcp"] = f"127.0.0.1:{targets.tcp_ports[number // 3]}"
        else:
            check["args"] = ["/bin/sh", "-c", f"read up rest < /proc/uptime; echo $up >> {folder}/runs.{number}"]
        checks.append(check)
    return {"checks": checks, "enable_local_script_checks": True}


def agent(folder: Path, address: str, flags: list[str], *, lag: Path | None = None) -> AgentProcess:
    """Start an agent from this checkout."""
    program = [sys.executable, "-c", SAMPLER, str(lag)] if lag else OURS
    name = address.rpartition(".")[2]
    words = words_of(program, f"n{name}", address, folder / f"data.{name}", *flags)
    return AgentProcess(words, address, folder / f"log.{name}").start()


def ask(agent: AgentProcess, path: str) -> tuple[int, str, bytes]:
    """Send a GET and return (status, X-Consul-Index, body). The status is 0 if there is no response."""
    try:
        reply = agent.call("GET", path, timeout_s=5)
    except OSError:
        return 0, "", b""
    return reply.status, reply.headers.get("x-consul-index", ""), reply.body


def passing(server: AgentProcess, node: str) -> int:
    """Count the node's passing checks in the catalog."""
    status, _, body = ask(server, f"/v1/health/node/{node}")
    return sum(check["Status"] == "passing" for check in json.loads(body)) if status == 200 else 0


def gaps(runs: dict[str, list[float]], begin: float, end: float, interval_s: float) -> tuple[list[float], list[str]]:
    """Return how late each run started, and the checks that missed an interval."""
    delays, missed_checks = [], []
    for name, times in runs.items():
        window = [moment for moment in times if begin <= moment <= end]
        if not window or window[0] - begin > interval_s + LATE_S or end - window[-1] > interval_s + LATE_S:
            missed_checks.append(name)
        for before, after in itertools.pairwise(window):
            delays.append(after - before - interval_s)
            if delays[-1] > interval_s:
                missed_checks.append(name)
    return delays, missed_checks


def measure(args: argparse.Namespace, folder: Path) -> bool:
    """Run the benchmark and return whether all goals were met."""
    server_at, client_at = f"{args.net}.11", f"{args.net}.12"
    targets = Targets(args.checks // 3 + 1)
    (folder / "checks.json").write_text(json.dumps(configuration(args.checks, targets, folder, args.interval)))
    server = agent(folder, server_at, ["-server", "-bootstrap"])
    agents = [server]
    try:
        wait_for(lambda: b":" in ask(server, "/v1/status/leader")[2], timeout_s=30, what="a leader")
        flags = [f"-retry-join={server_at}", "-retry-interval=1s", f"-config-file={folder}/checks.json"]
        client = agent(folder, client_at, flags, lag=folder / "lag.json")
        agents.append(client)
        expected_count = args.checks + 1  # serfHealth
        limit_s = 60 + 3 * args.interval
        wait_for(
            lambda: passing(server, "n12") == expected_count, timeout_s=limit_s, every_s=0.2, what="all checks pass"
        )
        time.sleep(2)
        index = ask(server, "/v1/health/node/n12")[1]
        cpu_before, started_at = processor_s(client.pid), time.monotonic()
        time.sleep(args.seconds)
        after, ended_at = processor_s(client.pid), time.monotonic()
        index_after = ask(server, "/v1/health/node/n12")[1]
        client.stop()
    except BaseException:
        for log in sorted(folder.glob("log.*")):
            print(log.name, log.read_text(errors="replace")[-2000:], sep="\n", file=sys.stderr)
        raise
    finally:
        for process in agents:
            process.kill()
        targets.close()
    runs = dict(targets.asked)
    offset = time.monotonic() - time.clock_gettime(time.CLOCK_BOOTTIME)
    for file in folder.glob("runs.*"):
        runs[file.name] = [float(line) + offset for line in file.read_text().split()]
    samples = json.loads((folder / "lag.json").read_text())
    samples = [(lag, max(0.0, lag - queued_s)) for moment, lag, queued_s in samples if started_at <= moment <= ended_at]
    lags, own_lags = [lag for lag, _ in samples], [lag for _, lag in samples]
    seconds = ended_at - started_at
    cpu_share, children = ((b - a) / seconds for a, b in zip(cpu_before, after, strict=True))
    delays, missed_checks = gaps(runs, started_at, ended_at, args.interval)
    p99 = statistics.quantiles(own_lags, n=100)[98]
    print(f"checks: {args.checks} every {args.interval} s, {seconds:.0f} s, {len(runs)} targets probed")
    for name, values in (("loop lag", lags), ("without waiting for a processor", own_lags)):
        high, max_ms = statistics.quantiles(values, n=100)[98] * 1e3, max(values) * 1e3
        print(f"  {name}: median {statistics.median(values) * 1e3:.1f} ms, p99 {high:.1f} ms, max {max_ms:.1f} ms")
    print(f"  processor: {cpu_share:.0%} of one core, scripts {children:.0%}")
    delay_p99_ms = statistics.quantiles(delays, n=100)[98] * 1e3
    print(f"  runs: {len(delays)}, p99 start delay {delay_p99_ms:.0f} ms, missed {len(missed_checks)}")
    print(f"  catalog index: {index} before, {index_after} after")
    goals = {
        f"own loop lag p99 below {LAG_P99_S_MAX * 1e3:.0f} ms": p99 < LAG_P99_S_MAX,
        f"at most {CPU_SHARE_MAX:.0%} of one processor": cpu_share <= CPU_SHARE_MAX,
        "no missed interval": not missed_checks and len(runs) == args.checks,
        "anti-entropy wrote nothing": index == index_after,
    }
    for promise, true in goals.items():
        print(f"  {'ok' if true else 'BROKEN'}: {promise}")
    return all(goals.values())


def main(arguments: list[str]) -> int:
    """Run the benchmark once and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench checks", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--checks", type=int, default=1000, help="number of checks (1000)")
    parser.add_argument("--interval", type=int, default=10, help="seconds between runs of each check (10)")
    parser.add_argument("--seconds", type=float, default=60, help="length of the measurement (60)")
    parser.add_argument("--net", default="127.0.61", help="agents listen on NET.11 and NET.12 (127.0.61)")
    args = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="bench-", dir="/var/tmp") as scratch:
        return 0 if measure(args, Path(scratch)) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
