"""Measure the overhead of ACLs on reads and DNS, and the cost of having many tokens.

    scripts/bench acl [--rounds 5] [--seconds 3] [--tokens 10000] [--policies 1000]

Each implementation runs two servers, one without ACLs and one that denies by default. The token's rules list the
resources that are read, so results are filtered row by row. Ratios are with / without ACLs, per round.

Limits: reads and DNS must keep 0.85 of their rate, and a repeated read may take at most 5 us more CPU time. The tokens
and policies, each used once, may take at most 30 MiB. With all of them loaded, logging in and using the new token must
take under 50 ms.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from scripts.lib.bench import dns
from scripts.lib.bench.frame import (
    OURS,
    START_TIMEOUT_S,
    Fleet,
    Make,
    Server,
    fleet,
    makes,
    need,
    parser,
    spread,
    until,
    wrk,
)
from tests.support.acl_cluster import ROOT, rule
from tests.support.certificates import p256_key
from tests.support.identity_provider import jwt, public_pem
from tests.support.processes import HTTP_PORT

RATE_MIN, TOKEN_US_MAX, MEMORY_MIB_MAX, LOGIN_MS_MAX = 0.85, 5.0, 30.0, 50.0
KEYS, LOGINS, WRITERS = 5000, 21, 8
ACLS = f'-hcl=acl{{enabled=true default_policy="deny" tokens{{master="{ROOT}" agent="{ROOT}" default="{ROOT}"}}}}'
RULES = rule("key_prefix", "bench", "read") + rule("service", "web", "read") + rule("node_prefix", "golden", "read")
EACH_KEY = f'n = 0\nfunction request() n = n + 1 return wrk.format("GET", "/v1/kv/bench" .. n % {KEYS}) end\n'
READS = {
    "one key": ("/v1/kv/bench0", ""),
    "many keys": ("/", EACH_KEY),
    "health": ("/v1/health/service/web", ""),
    "health, consistent": ("/v1/health/service/web?consistent", ""),
}
"""The path and wrk script for each case. Only the first and third cases let the server reuse a response."""


def ask(server: Server, line: str, body: object = None, token: str = ROOT) -> Any:
    """Send a request that must succeed, and return its JSON response."""
    method, path = line.split()
    with contextlib.closing(http.client.HTTPConnection(server.address, HTTP_PORT, timeout=30)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body), {"X-Consul-Token": token})
        reply = connection.getresponse()
        text = reply.read()
    if reply.status != 200:
        raise RuntimeError(f"{server.name}: {line}: {reply.status} {text!r}")
    return json.loads(text or "null")


def start(agents: Fleet, make: Make) -> tuple[Server, Server, str]:
    """Start two servers with the same data, without and with ACLs. Return them and a token that can read the data."""
    (plain_server,), (acl_server,) = agents.cluster(make), agents.cluster(make, 1, [ACLS])
    until(lambda: acl_server.tried("GET", "/v1/acl/policies")[0] == 200, START_TIMEOUT_S, f"{make.label} has no ACLs")
    for server in (plain_server, acl_server):
        dns.fill(server)
        for first in range(0, KEYS, 50):
            ask(
                server,
                "PUT /v1/txn",
                [{"KV": {"Verb": "set", "Key": f"bench{first + offset}"}} for offset in range(50)],
            )
    ask(acl_server, "PUT /v1/acl/policy", {"Name": "reader", "Rules": RULES})
    secret = ask(acl_server, "PUT /v1/acl/token", {"Policies": [{"Name": "reader"}]})["SecretID"]
    ask(acl_server, "PUT /v1/agent/token/default", {"Token": secret})
    return plain_server, acl_server, secret


def in_turn(plain: Server, acl_server: Server, rounds: int, measure: Callable[[Server], Any]) -> list[tuple[Any, Any]]:
    """Return each round's results without and with ACLs, after one warm-up round."""
    results = []
    for number in range(rounds + 1):
        order = 1 if number % 2 else -1
        without, with_acls = [measure(server) for server in (plain, acl_server)[::order]][::order]
        results.append((without, with_acls))
    return results[1:]


def rates(plain: Server, acl_server: Server, secret: str, args: argparse.Namespace) -> Iterator[tuple[str, str, bool]]:
    """Measure the request rates. Each result has a title, the measurement and whether it is within its limit."""

    def read(path: str, script: str, server: Server) -> Any:
        header = f'wrk.headers["X-Consul-Token"] = "{secret}"\n' if server is acl_server else ""
        load = wrk([server], path, args.seconds, script=header + script)
        if load.errors:
            raise RuntimeError(f"{server.name}: {load.errors} errors for {path}")
        return load

    for subject, (path, script) in READS.items():
        loads = in_turn(plain, acl_server, args.rounds, partial(read, path, script))
        ratios = [on.rate / off.rate for off, on in loads]
        more_us = statistics.median(on.cpu_us - off.cpu_us for off, on in loads)
        base_us = statistics.median(off.cpu_us for off, _ in loads)
        within_limit = statistics.median(ratios) >= RATE_MIN and (subject != "one key" or more_us <= TOKEN_US_MAX)
        yield subject, f"with/without {spread(ratios)}, cpu {base_us:.1f} {more_us:+.1f} us a request", within_limit
    pairs = in_turn(plain, acl_server, args.rounds, lambda at: dns.rate(at, "web.service.consul A", 1, args.seconds))
    ratios = [on / off for off, on in pairs]
    yield "DNS", f"with/without {spread(ratios)}", statistics.median(ratios) >= RATE_MIN


def size(server: Server, args: argparse.Namespace) -> Iterator[tuple[str, str, bool]]:
    """Measure memory use and login time with many tokens. The results have the same form as in `rates`."""

    def policy(number: int) -> None:
        rules = RULES + rule("key_prefix", f"team{number}/", "write") + rule("service", f"team{number}", "write")
        ask(server, "PUT /v1/acl/policy", {"Name": f"p{number}", "Rules": rules})

    def token(number: int) -> None:
        created_token = ask(server, "PUT /v1/acl/token", {"Policies": [{"Name": f"p{number % args.policies}"}]})
        secrets.append(created_token["SecretID"])

    secrets: list[str] = []
    before = server.memory_kib()
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(policy, range(args.policies)))
        list(pool.map(token, range(args.tokens)))
        list(pool.map(partial(ask, server, "GET /v1/kv/bench0", None), secrets))
    growth_mib = (server.memory_kib() - before) / 1024
    yield (
        "memory",
        f"{growth_mib:.1f} MiB for {args.tokens} tokens, {args.policies} policies",
        growth_mib <= MEMORY_MIB_MAX,
    )

    key = p256_key()
    config = {"JWTValidationPubKeys": [public_pem(key)], "ClaimMappings": {"sub": "name"}}
    ask(server, "PUT /v1/acl/auth-method", {"Name": "m", "Type": "jwt", "Config": config})
    ask(server, "PUT /v1/acl/binding-rule", {"AuthMethod": "m", "BindType": "service", "BindName": "${value.name}"})
    times_ms = []
    for number in range(LOGINS):
        login = {"AuthMethod": "m", "BearerToken": jwt(key, {"sub": f"s{number}", "iat": int(time.time())})}
        started_at = time.perf_counter()
        ask(server, "GET /v1/health/service/web", token=ask(server, "POST /v1/acl/login", login, "")["SecretID"])
        times_ms.append((time.perf_counter() - started_at) * 1e3)
    yield "login to use", f"{spread(times_ms)} ms", statistics.median(times_ms) < LOGIN_MS_MAX


def main(arguments: list[str]) -> int:
    """Measure each implementation in turn. Return 1 if pyconsul misses a limit."""
    options = parser(__doc__, rounds=5, seconds=3)
    options.add_argument("--tokens", type=int, default=10_000)
    options.add_argument("--policies", type=int, default=1000)
    args = options.parse_args(arguments)
    need("wrk")
    missed_limits = []
    with makes(args) as builds:
        for make in builds:
            with fleet(args) as agents:
                plain_server, acl_server, secret = start(agents, make)
                # Measure memory first, because a process does not release memory that it has used.
                for part in (size(acl_server, args), rates(plain_server, acl_server, secret, args)):
                    for subject, text, within_limit in part:
                        print(f"acl {subject:<20} {make.label:<8} {text}", flush=True)
                        if make.label == OURS and not within_limit:
                            missed_limits.append(subject)
    print(f"missed: {'; '.join(missed_limits)}" if missed_limits else "all limits met", flush=True)
    return int(bool(missed_limits))
