"""Counts the Python calls that simulated agents make for a kind of request.

A request costs about the same processor time for each Python call, so the count stands in for a benchmark. It needs no
clock, and is the same on every machine.
"""

import asyncio
import itertools
import json
import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import dnslib

import pyconsul_agent
from pyconsul_agent.sim.owner import CURRENT_OWNER
from tests.support.acl_cluster import ROOT, USER_ADDRESS, rule

CONNECTIONS = 32
WARM_ROUNDS, ROUNDS, TRIES = 6, 6, 3
KEYS, SERVICES, INSTANCES, TOKENS = 640, 32, 5, 7
VARIED_KINDS = ("health", "catalog", "tree", "uncached health", "uncached tree", "dns", "uncached dns")
"""The kinds whose requests differ in service, token and trace header, while one check changes for each count."""
LATENCY_S = 0.0001
SETTLE_S = 0.1
"""Long enough for every follower to apply what was committed."""
ACLS = {
    "enabled": True,
    "default_policy": "deny",
    "tokens": dict.fromkeys(("initial_management", "agent", "default"), ROOT),
}
RULES = rule("key_prefix", "app/", "write") + "".join(
    rule(f"{kind}_prefix", "", "write") for kind in ("service", "node", "session")
)
PACKAGE = str(Path(pyconsul_agent.__file__).parent)


def is_counted(code):
    """Return whether a function is part of the agent. Generated codecs are, and the simulator is not."""
    return code.co_filename.startswith((PACKAGE, "generated:")) and not code.co_filename.startswith(f"{PACKAGE}/sim/")


@contextmanager
def counted_calls():
    """Count calls by agent and code object. Each resumption of a coroutine is a call."""
    calls = Counter()

    def profile(frame, event, _):
        if event == "call" and (owner := CURRENT_OWNER.get(None)) is not None and is_counted(frame.f_code):
            calls[owner.name.partition("#")[0], frame.f_code] += 1

    before = sys.getprofile()
    sys.setprofile(profile)
    try:
        yield calls
    finally:
        sys.setprofile(before)


class Workload:
    """Sends common requests to the client agent of an `Example`, from 32 connections."""

    async def start(self, site):
        self._site, self._numbers = site, itertools.count(10_000)
        self._token = await site.api.token(RULES)
        self._session = (await site.api.ok("PUT /v1/session/create", {"LockDelay": "0s"}))["ID"]
        for first in range(0, KEYS, 64):
            keys = [f"app/k/{number}" for number in range(first, first + 64)]
            await site.api.ok("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": "eHh4"}} for key in keys])
        self._tokens = [await site.api.token(RULES + rule("key", f"team{team}", "read")) for team in range(TOKENS)]
        for service, instance in itertools.product(range(SERVICES), range(INSTANCES)):
            await site.register(instance, name=f"s{service}")
        reporter = {"Node": "reporter", "Address": "10.9.0.1", "Service": {"Service": "reported"}}
        await site.api.ok("PUT /v1/catalog/register", reporter)
        self._statuses = itertools.cycle(("critical", "passing"))
        addresses = [USER_ADDRESS, *(node.ip for node in site.site.cluster.nodes.values())]
        for source, target in itertools.permutations(addresses, 2):
            site.site.world.network.set_link(source, target, latency_s=LATENCY_S, latency_sigma=0)
        self._lines = [await site.line(site.client) for _ in range(CONNECTIONS)]
        return self

    async def measure(self, kind):
        """Return the calls for one request of this kind, by agent and code object."""
        for _ in range(WARM_ROUNDS):
            await self._round(kind)
        await asyncio.sleep(SETTLE_S)
        # Taking the minimum of several tries excludes the agents' periodic work.
        return min([await self._count(kind) for _ in range(TRIES)], key=lambda calls: sum(calls.values()))

    async def _count(self, kind):
        if kind in VARIED_KINDS:
            await self._site.register(0, next(self._statuses), name="s0")
            await asyncio.sleep(SETTLE_S)
        with counted_calls() as calls:
            for _ in range(ROUNDS):
                await self._round(kind)
            await asyncio.sleep(SETTLE_S)
        return {location: count / (ROUNDS * CONNECTIONS) for location, count in calls.items()}

    async def _round(self, kind):
        if kind in ("dns", "uncached dns"):
            round_number = next(self._numbers)
            type_, tag = ("A", "SRV")[round_number % 2], "" if kind == "dns" else f"missing{round_number}."
            names = [f"{tag}s{number}.service.consul" for number in range(SERVICES)]
            questions = [dnslib.DNSRecord.question(name, type_) for name in names]
            agent = self._site.at(self._site.client)
            replies = await asyncio.gather(*(agent.resolve(bytes(question.pack())) for question in questions))
            assert all(bool(reply.answers) != bool(tag) for reply in replies)
            return
        for line in self._lines:
            line.writer.write(self._request(kind, next(self._numbers)))
        for line in self._lines:
            answer = await line.answer()
            assert answer.status == 200 and answer.body != b"false", (kind, answer)

    def _request(self, kind, number):
        key, service = number % KEYS, number % SERVICES
        operations = [
            {"KV": {"Verb": "set", "Key": f"app/t/{key:03}", "Value": "eHh4", "Flags": number}},
            {"KV": {"Verb": "get", "Key": "app/k/1"}},
        ]
        status = ("critical", "passing")[number // CONNECTIONS % 2]
        check = {"CheckID": f"c{service}", "ServiceID": "reported", "Status": status, "Output": f"run {number}"}
        check_update = {"Node": "reporter", "SkipNodeUpdate": True, "Check": check}
        registration = {"Name": "api", "ID": f"api{service}", "Port": 80, "Meta": {"build": str(number)}}
        line, body = {
            "put": (f"PUT /v1/kv/app/w/{key}", str(number)),
            "lock": (f"PUT /v1/kv/app/l/{key}?acquire={self._session}", str(number)),
            "check-and-set": (f"PUT /v1/kv/app/c/{number}?cas=0", str(number)),
            "transaction": ("PUT /v1/txn", json.dumps(operations)),
            "check update": ("PUT /v1/catalog/register", json.dumps(check_update)),
            "registration": ("PUT /v1/agent/service/register", json.dumps(registration)),
            "renewal": (f"PUT /v1/session/renew/{self._session}", ""),
            "key": (f"GET /v1/kv/app/k/{key}", None),
            "consistent key": (f"GET /v1/kv/app/k/{key}?consistent", None),
            "health": (f"GET /v1/health/service/s{service}?passing", None),
            "catalog": (f"GET /v1/catalog/service/s{service}?stale", None),
            "tree": (f"GET /v1/kv/app/k/{10 + service}?recurse", None),
            "uncached health": (f"GET /v1/health/service/s{service}?passing&wait={number}s", None),
            "uncached tree": (f"GET /v1/kv/app/k/{10 + service}?recurse&wait={number}s", None),
            "cached health": ("GET /v1/health/service/web?passing&cached", None),
        }[kind]
        length = "" if body is None else f"Content-Length: {len(body)}\r\n"
        headers = f"X-Consul-Token: {self._token}"
        if kind in VARIED_KINDS:
            headers = f"X-Consul-Token: {self._tokens[number % TOKENS]}\r\ntraceparent: 00-{number}-01"
        return f"{line} HTTP/1.1\r\nHost: x\r\n{headers}\r\n{length}\r\n{body or ''}".encode()
