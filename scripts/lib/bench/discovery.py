"""Measure the overhead that service discovery adds to httpx, and how an application survives a loss of quorum.

    scripts/bench discovery [--rounds 9] [--seconds 1] [--clients 200] [--outage 60]

Three servers and a client agent run with default-deny ACLs. The two programs in examples/discovery use the client
agent, with a token limited to their services. First, httpx calls the stock service by name and by address in
alternation. The ratio compares only this process's CPU time, so the stock service cannot mask the overhead. Then
CLIENTS clients call the front end continuously: for 5 s, for OUTAGE seconds after the leader and another server are
killed, and until 5 s after both are back. A relay in front of the agent counts the two programs' requests.

Limits: discovery adds under 10 %, no request fails, and Consul receives less than one request per 1,000 front-end
requests.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from statistics import median

import aiohttp
import httpx

from pyconsul_agent import Consul, sync
from scripts.lib.bench.frame import (
    START_TIMEOUT_S,
    Fleet,
    Make,
    Server,
    count,
    fleet,
    leader_of,
    makes,
    parser,
    spread,
    until,
)
from scripts.lib.bench.rounds import table
from tests.support.acl_cluster import ROOT as MANAGEMENT
from tests.support.acl_cluster import rule
from tests.support.processes import HTTP_PORT, ROOT

RATIO_MAX, PER_THOUSAND_MAX = 1.1, 1.0
CALM_S = 5.0
REQUEST_S = 10.0
ACLS = f'-hcl=acl{{enabled=true default_policy="deny" tokens{{master="{MANAGEMENT}" agent="{MANAGEMENT}"}}}}'
RULES = rule("service", "stock", "write") + rule("service", "front", "write") + rule("node_prefix", "", "read")
BY_NAME = "http://stock.service.consul/items"
Get = Callable[[str], Awaitable[httpx.Response]]


class Relay:
    """Forwards connections to an agent, and counts the requests per token."""

    def __init__(self, agent: Server, token: str) -> None:
        self._agent, self._token = agent, token.encode()
        self.requests = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_agent, to_agent = await asyncio.open_connection(self._agent.address, HTTP_PORT)
        await asyncio.gather(self._pass(reader, to_agent), self._pass(from_agent, writer))

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                self.requests += data.count(self._token)
                writer.write(data)


@contextlib.asynccontextmanager
async def program(role: str, consul: Consul, url: str, token: str) -> AsyncIterator[str]:
    """Run one of the example programs, and yield its URL once its health check passes."""
    environ = {**os.environ, "CONSUL_HTTP_ADDR": url, "CONSUL_HTTP_TOKEN": token, "PYTHONPATH": str(ROOT)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, ROOT / "examples/discovery/shop.py", role, env=environ, stdout=asyncio.subprocess.DEVNULL
    )
    try:
        (instance,) = await anext(
            instances async for instances in consul.watch_instances(role, timeout=START_TIMEOUT_S) if instances
        )
        yield f"http://{instance.address}:{instance.port}"
    finally:
        process.kill()
        await process.wait()


async def ratios(by_name: Get, by_address: Get, url: str, args: argparse.Namespace) -> list[float]:
    """Return each round's ratio of CPU time by name to CPU time by address, after one warm-up round."""
    results = []
    for _ in range(args.rounds + 1):
        cpu_s, end = [0.0, 0.0], time.monotonic() + args.seconds
        while time.monotonic() < end:
            for side, (get, target) in enumerate(((by_name, BY_NAME), (by_address, url))):
                cpu_before = time.process_time()
                answer = await get(target)
                cpu_s[side] += time.process_time() - cpu_before
                answer.raise_for_status()
        results.append(cpu_s[0] / cpu_s[1])
    return results[1:]


async def costs(consul: Consul, token: str, url: str, args: argparse.Namespace) -> dict[str, list[float]]:
    """Measure the overhead for httpx's sync and async clients."""

    def awaitable(client: httpx.Client) -> Get:
        async def get(target: str) -> httpx.Response:
            return client.get(target)

        return get

    with (
        sync.Consul(consul.url, token=token) as blocking,
        httpx.Client(transport=blocking.httpx_transport()) as discovery_client,
        httpx.Client(transport=httpx.HTTPTransport()) as plain_client,
    ):
        results = {"httpx": await ratios(awaitable(discovery_client), awaitable(plain_client), url, args)}
    async with (
        httpx.AsyncClient(transport=consul.httpx_transport()) as by_name,
        httpx.AsyncClient(transport=httpx.AsyncHTTPTransport()) as by_address,
    ):
        return results | {"httpx on asyncio": await ratios(by_name.get, by_address.get, url, args)}


@contextlib.asynccontextmanager
async def load(url: str, clients: int) -> AsyncIterator[Counter[str]]:
    """Send requests while the block runs, and count their statuses and errors."""
    outcomes: Counter[str] = Counter()
    stop = asyncio.Event()

    async def client() -> None:
        while not stop.is_set():
            try:
                async with session.get(url) as answer:
                    await answer.read()
                    outcomes[str(answer.status)] += 1
            except (aiohttp.ClientError, TimeoutError) as error:
                outcomes[type(error).__name__] += 1

    connector, limit = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout(total=REQUEST_S)
    async with aiohttp.ClientSession(connector=connector, timeout=limit) as session:
        running = asyncio.gather(*(client() for _ in range(clients)))
        try:
            yield outcomes
        finally:
            stop.set()
            await running


async def lose_quorum(agents: Fleet, servers: list[Server], outage_s: float) -> None:
    """Kill the first two servers, and restart them after `outage_s` seconds."""
    await asyncio.sleep(CALM_S)
    for server in servers[:2]:
        agents.stop(server)
    await asyncio.sleep(outage_s)
    if await asyncio.to_thread(leader_of, servers[2]):
        raise RuntimeError("the outage is too short: the last server still reports a leader")
    for server in servers[:2]:
        agents.again(server)
    await asyncio.to_thread(
        until, lambda: leader_of(servers[2]) != "", START_TIMEOUT_S, "no leader was elected after the outage"
    )
    await asyncio.sleep(CALM_S)


async def measure(agents: Fleet, servers: list[Server], agent: Server, args: argparse.Namespace) -> dict[str, str]:
    """Run the measurements and return a table row."""
    async with Consul(agent.url, token=MANAGEMENT) as admin:
        await admin.acl.create_policy("shop", RULES)
        token = (await admin.acl.create_token(policies=["shop"])).secret
    relay = Relay(agent, token)
    async with contextlib.AsyncExitStack() as stack:
        consul = await stack.enter_async_context(Consul(agent.url, token=token))
        listener = await stack.enter_async_context(await asyncio.start_server(relay.serve, "127.0.0.1", 0))
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        stack.push_async_callback(asyncio.sleep, 0.2)  # let the relay forward the programs' disconnects
        stock, front = [
            await stack.enter_async_context(program(role, consul, url, token)) for role in ("stock", "front")
        ]
        cost = await costs(consul, token, f"{stock}/items", args)
        relay.requests = 0
        async with load(front, args.clients) as outcomes:
            await lose_quorum(agents, servers, args.outage)
        consul_requests = relay.requests
    total = outcomes.total()
    goals = {f"{name} under {RATIO_MAX:g}": median(samples) < RATIO_MAX for name, samples in cost.items()}
    goals[f"no failed requests (got {dict(outcomes)})"] = outcomes["200"] == total
    goals[f"under {PER_THOUSAND_MAX:g} for 1,000"] = 1000 * consul_requests < PER_THOUSAND_MAX * total
    return {
        "agents": agent.make.label,
        **{f"{name}, by name / by address": spread(samples) for name, samples in cost.items()},
        "requests": f"{total:,}", "failed": f"{total - outcomes['200']:,}", "to Consul": f"{consul_requests:,}",
        "for 1,000": f"{1000 * consul_requests / total:.2f}",
        "missed": "; ".join(goal for goal in goals if not goals[goal]),
    }  # fmt: skip


def row_of(make: Make, args: argparse.Namespace) -> dict[str, str]:
    """Start one implementation's agents and return their table row."""
    with fleet(args) as agents:
        servers = agents.cluster(make, 3, [ACLS])
        until(lambda: _has_acls(servers[0]), START_TIMEOUT_S, "ACLs are not ready")
        return asyncio.run(measure(agents, servers, agents.client(make, servers, [ACLS]), args))


def _has_acls(server: Server) -> bool:
    return server.call("GET", "/v1/acl/token/self", headers={"X-Consul-Token": MANAGEMENT}).status == 200


def main(arguments: list[str]) -> int:
    """Print one row for each implementation."""
    options = parser(__doc__, rounds=9, seconds=1)
    options.add_argument("--clients", type=count, default=200)
    options.add_argument("--outage", type=float, default=60, help="seconds without a quorum (60)")
    args = options.parse_args(arguments)
    with makes(args) as builds:
        rows = [row_of(make, args) for make in builds]
    failure_count = sum(bool(row["missed"]) for row in rows)
    print(f"\n{table(rows)}\n\n{len(rows) - failure_count} passed, {failure_count} failed")
    return 1 if failure_count else 0
