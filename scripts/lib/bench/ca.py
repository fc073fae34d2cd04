"""Measure the rate of issuing leaf certificates, and the server's longest event loop stall under that load.

One server runs with a data directory and no signing limit. Each HTTP request is for a new service, so the server also
generates the keys. The exit code is 1 if a goal is missed.
"""

import argparse
import asyncio
import itertools
import json
import re
import sys
import tempfile
import time
from pathlib import Path

from scripts.lib.bench.checks import SAMPLER
from tests.support.addresses import claimed_net
from tests.support.processes import HTTP_PORT, AgentProcess, words_of
from tests.support.waiting import holds_within

RATE_MIN, STALL_S_MAX = 300, 0.020
LEAF = "/v1/agent/connect/ca/leaf/web"
FLAGS = (
    "-server", "-bootstrap", "-hcl=performance{raft_multiplier=1}",
    "-hcl=connect{enabled=true ca_config{csr_max_per_second=0}}",
)  # fmt: skip


def signs(agent):
    try:
        return agent.call("GET", LEAF).status == 200
    except OSError:
        return False


async def load(address, connections, end):
    """Request leaf certificates until `end`, and return how many were issued."""
    numbers = itertools.count()

    async def ask():
        reader, writer = await asyncio.open_connection(address, HTTP_PORT)
        while time.monotonic() < end:
            writer.write(f"GET {LEAF}{next(numbers)} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
            head = await reader.readuntil(b"\r\n\r\n")
            body = await reader.readexactly(int(re.search(rb"Content-Length: (\d+)", head)[1]))
            if b"BEGIN CERTIFICATE" not in body:
                raise RuntimeError(f"no leaf: {body.decode()}")
        writer.close()

    await asyncio.gather(*(ask() for _ in range(connections)))
    return next(numbers)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=8.0)
    parser.add_argument("--connections", type=int, default=32)
    args = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="measure-ca-") as name, claimed_net("127.25.23") as net:
        folder, address = Path(name), f"{net}.1"
        program = [sys.executable, "-c", SAMPLER, str(folder / "lag.json")]
        agent = AgentProcess(words_of(program, "ca", address, folder / "data", *FLAGS), address, folder / "log").start()
        try:
            if not holds_within(lambda: signs(agent), 60):
                raise SystemExit(f"the server did not sign a certificate:\n{agent.log()}")
            started_at, cpu_s = time.monotonic(), agent.cpu_s()
            count = asyncio.run(load(address, args.connections, started_at + args.seconds))
            ended_at, cpu_s = time.monotonic(), agent.cpu_s() - cpu_s
        finally:
            agent.stop()
        samples = [
            sample[1:]
            for sample in json.loads((folder / "lag.json").read_text())
            if started_at <= sample[0] <= ended_at
        ]
    rate, stall_s = count / (ended_at - started_at), max(lag for lag, _ in samples)
    own_s = max(lag - queued_s for lag, queued_s in samples)
    print(f"{rate:.0f} leaves/s (goal {RATE_MIN}), {cpu_s / count * 1e3:.2f} ms of processor time each")
    print(
        f"longest stall {stall_s * 1e3:.1f} ms (goal {STALL_S_MAX * 1e3:.0f}),",
        f"{own_s * 1e3:.1f} ms without waiting for a processor",
    )
    met = [rate >= RATE_MIN, stall_s <= STALL_S_MAX]
    return 0 if all(met) else 1
