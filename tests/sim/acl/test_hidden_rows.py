"""What a token is told does not depend on rows that it may not read, except as docs/guides/access-control.md says.

For each seed: random rules, a random state that they allow, and random requests on every read route. Then hidden rows
come in stages, and after each stage every request must get the status, headers and body that it got before.
Which rows are hidden is decided here, by name, and not by the product's authorizer.
"""

import asyncio
import json
import random
import re
from functools import cache, partial
from pathlib import Path
from string import Template
from urllib.parse import quote

import pytest

from tests.support.acl_cluster import rule, simulate

SEEDS = range(4)
SLOW_SEEDS = range(4, 12)
NAMES = {
    "node": ["n1", "n2", "n10", "n3", "m1"],
    "service": ["web", "web2", "db", "api", "bank", "mail"],
    "key": ["a", "a/1", "a/2", "a/b/1", "a/c/1", "b/1", "b-1", "c"],
    "query": ["q1", "q10", "q2"],
    "event": ["deploy", "restart"],
}
ROLES = ("", "-proxy", "-gate", "-ingress")
"""Names made from a service's name; they are hidden if it is."""
WORDS = ("red", "green", "blue")
CONTENT = re.compile(r"\b(red|green|blue|SourceName|Failover)\b")
"""Found in every row that an ID can name."""
FILTERS = (
    "Meta.color == {}", "{} in Tags", "{} in ServiceTags", "{} in Service.Tags", "Node.Meta.color != {}",
    "NodeMeta.color == {}", 'Output matches "^{}"', "Checks.Output == {}", "Services.Meta.color == {}",
    "Checks is empty", "Services is not empty", "Checks.Status != critical", "SourceName != {}", "Name != {}",
)  # fmt: skip
INDEXES = re.compile(rb'"\w*Index": ?\d+')
IGNORED_HEADERS = ("x-consul-index", "date", "content-length", "x-cache", "age")
"""Headers: the length goes with the body, and so with the digits of its indexes."""
FLAG_HEADER, FLAG_FIELD = "x-consul-results-filtered-by-acls", re.compile(rb'"(?:Results)?FilteredByACLs": ?\w+')
SELECTION = re.compile(r"GET /v1/(\w+/service/.*[?&]tag|(health/s\w+/|catalog/(nodes|service/)).*(filter|node-meta))=")
"""Reads that select by content. Not even a flag may tell that hidden rows would fit."""
UNSTEADY = ("/v1/agent/self", "/v1/agent/host", "/v1/agent/metrics", "/v1/agent/monitor", "/v1/snapshot", "/debug/")
"""Streams, and reports on the process; they take `agent:read` or more, which no token here has."""

EXCEPTIONS = {
    "the flags that say that rows were left out": {("any", "flag")},
    "names an ID": {
        ("rows", route)
        for route in (
            "/v1/agent/service/", "/v1/agent/health/service/id/", "/v1/connect/intentions/", "/v1/query/",
            "/v1/txn Check", "/v1/txn Node by ID",
        )
    },
    "`service:read` alone": {
        ("instances", route)
        for route in (
            "/v1/catalog/services", "/v1/txn Service", "/v1/agent/services", "/v1/agent/checks",
            "/v1/agent/health/service/name/",
        )
    },
    "applies to a readable service": {
        ("neighbors", route)
        for route in (
            "/v1/internal/ui/service-topology/", "/v1/discovery-chain/", "/v1/connect/intentions/check",
            "merge-central-config",
        )
    },
}  # fmt: skip
"""Words of docs/guides/access-control.md -> (stage, route) where a token learns of hidden rows."""


def uuid(text):
    """An ID that depends on the text alone. All begin alike, so that a prefix fits hidden and visible rows."""
    return f"aaaaaaaa-1111-4111-8111-{random.Random(text).getrandbits(48):012x}"


class Trial:
    """One seed."""

    def __init__(self, api, seed):
        self.api = api
        self.draw = draw = random.Random(seed)
        self.shown, self.hidden, self.rules = {}, {}, ""
        for kind, names in NAMES.items():
            names = draw.sample(names, len(names))
            cut = draw.randint(len(names) // 3 or 1, len(names) - (len(names) // 3 or 1))
            self.shown[kind], self.hidden[kind] = names[:cut], names[cut:]
            for resource in (kind, "session") if kind == "node" else (kind,):
                self.rules += self._rules(resource, names[:cut], names[cut:])
        self.sees_agent = seed % 4 < 2
        self.rules += rule("node", api.node.name, "read" if self.sees_agent else "deny")
        self.rules += rule("service", "vault", "deny") + rule("service", "safe", "deny")
        self.rules += 'service "front" { policy = "read" intentions = "deny" }'
        self.ids = {}
        """Kind -> the ID of a hidden row, or of none."""

    def _rules(self, resource, shown, hidden):
        """Either a list of what is allowed, or everything but a list."""
        suffixes = ROLES if resource == "service" else ("",)
        if self.draw.random() < 0.5:
            return "".join(rule(resource, name + end, "read") for name in shown for end in suffixes)
        deny_rules = [rule(resource, name + end, "deny") for name in hidden for end in suffixes]
        return rule(f"{resource}_prefix", "", "read") + "".join(deny_rules)

    # --- states ---------------------------------------------------------------------------------------------------

    def _meta(self):
        return {"color": self.draw.choice(WORDS)}

    def _check(self, name):
        status = self.draw.choice(("passing", "passing", "warning", "critical"))
        return {"Name": name, "Status": status, "Output": self.draw.choice(WORDS)}

    async def _instance(self, node, name, **fields):
        service = {"Service": name, "Port": 80, "Tags": self.draw.sample(WORDS, 1), "Meta": self._meta(), **fields}
        check = self._check(f"{name}-up") | {"ServiceID": name}
        body = {"Node": node, "SkipNodeUpdate": True, "Service": service, "Check": check}
        await self.api.ok("PUT /v1/catalog/register", body)

    async def _proxy(self, node, name, destination, upstream):
        proxy = {
            "DestinationServiceName": destination,
            "Upstreams": [{"DestinationName": upstream, "LocalBindPort": 1}],
        }
        proxy["Mode"] = self.draw.choice(("", "transparent"))
        await self._instance(node, f"{name}-proxy", Kind="connect-proxy", Proxy=proxy)

    async def _gateways(self, node, name, service_names):
        await self._instance(node, f"{name}-gate", Kind="terminating-gateway")
        await self._instance(node, f"{name}-ingress", Kind="ingress-gateway")
        services = [{"Name": service} for service in service_names]
        await self.api.ok(
            "PUT /v1/config", {"Kind": "terminating-gateway", "Name": f"{name}-gate", "Services": services}
        )
        listeners = [{"Port": 1 + offset, "Services": [service]} for offset, service in enumerate(services)]
        await self.api.ok(
            "PUT /v1/config", {"Kind": "ingress-gateway", "Name": f"{name}-ingress", "Listeners": listeners}
        )

    async def add(self, names):
        """Rows with these names. Services go on the visible nodes too."""
        ok, draw, services = self.api.ok, self.draw, names["service"]
        for node in names["node"]:
            body = {"Node": node, "ID": uuid(node), "Address": f"10.1.0.{draw.randint(1, 2)}", "NodeMeta": self._meta()}
            await ok("PUT /v1/catalog/register", body | {"Check": self._check("alive")})
            vector = [draw.random() for _ in range(8)]
            await ok("PUT /v1/coordinate/update", {"Node": node, "Coord": {"Vec": vector, "Error": 1, "Height": 0.1}})
            self.ids["session"] = (await ok("PUT /v1/session/create", {"Node": node, "NodeChecks": []}))["ID"]
        nodes = sorted({*names["node"], *self.shown["node"]})
        for name in services:
            for node in draw.sample(nodes, min(len(nodes), 3)):
                await self._instance(node, name)
            await self._proxy(draw.choice(nodes), name, name, draw.choice(services))
            local = {"Name": name, "Tags": draw.sample(WORDS, 1), "Meta": self._meta(), "Check": {"TTL": "24h"}}
            await ok("PUT /v1/agent/service/register", local)
            await ok("PUT /v1/config", {"Kind": "service-defaults", "Name": name, "Meta": self._meta()})
            intention = {"SourceName": draw.choice(services), "DestinationName": name, "Action": "allow"}
            self.ids["intention"] = (await ok("POST /v1/connect/intentions", intention))["ID"]
        await self._gateways(draw.choice(nodes), services[0], services[1:])
        for key in names["key"]:
            await ok(f"PUT /v1/kv/{key}", draw.choice(WORDS))
        for name in names["query"]:
            query = {"Name": name, "Service": {"Service": draw.choice(services)}}
            self.ids["query"] = (await ok("POST /v1/query", query))["ID"]
        for name in names["event"]:
            await ok(f"PUT /v1/event/fire/{name}")

    async def add_visible_rows(self):
        """Also `front`, whose intentions are hidden; it redirects to `vault` and calls `safe`, both hidden."""
        await self.add(self.shown)
        self.ids = dict.fromkeys(self.ids, uuid("absent"))
        proxy = {"DestinationServiceName": "front", "Upstreams": [{"DestinationName": "safe", "LocalBindPort": 1}]}
        await self._instance(self.shown["node"][0], "front", Kind="connect-proxy", Proxy=proxy)
        await self.api.ok(
            "PUT /v1/config", {"Kind": "service-resolver", "Name": "front", "Redirect": {"Service": "vault"}}
        )
        await asyncio.sleep(30)  # the agent's own coordinate

    async def add_hidden_rows(self):
        """Rows that have nothing to do with a visible service."""
        await self.add(self.hidden)
        await self.api.token(rule("key", "a", "write"))
        await self.api.ok(f"DELETE /v1/kv/{self.hidden['key'][0]}")

    async def add_hidden_instances(self):
        """Instances of visible services on hidden nodes."""
        for name in self.shown["service"]:
            await self._instance(self.draw.choice(self.hidden["node"]), name, Tags=["far"])
        if not self.sees_agent:
            await self.api.ok("PUT /v1/agent/service/register", {"Name": name, "ID": "far", "Check": {"TTL": "24h"}})

    async def add_hidden_neighbors(self):
        """Hidden proxies, gateways and configuration that have to do with visible services."""
        visible_services, hidden_services, node = (
            self.shown["service"],
            self.hidden["service"],
            self.draw.choice(self.shown["node"]),
        )
        await self._proxy(node, hidden_services[0], visible_services[0], visible_services[1])
        await self._proxy(node, hidden_services[1], hidden_services[1], visible_services[0])
        await self._gateways(node, hidden_services[1], visible_services)
        resolver = {
            "Kind": "service-resolver",
            "Name": hidden_services[0],
            "Redirect": {"Service": visible_services[0]},
        }
        await self.api.ok("PUT /v1/config", resolver)
        await self.api.ok("PUT /v1/config", {"Kind": "service-resolver", "Name": "vault", "ConnectTimeout": "7s"})
        await self.api.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": "safe", "Protocol": "http"})
        await self.api.ok("PUT /v1/connect/intentions/exact?source=vault&destination=front", {"Action": "allow"})

    # --- requests -------------------------------------------------------------------------------------------------

    def _path_suffixes(self, pattern):
        """What may follow a route's prefix: visible, hidden and absent names alike."""
        nodes, services = NAMES["node"], NAMES["service"]
        gates = [name + end for name in (self.shown["service"][0], *self.hidden["service"][:2]) for end in ROLES[2:]]
        kinds = ("service-defaults", "service-intentions", "service-resolver", "terminating-gateway")
        for words, suffixes in {
            "/kv/": [
                f"{key}?{variant}"
                for key in ("", "a", "a/", "b")
                for variant in ("recurse", "keys", "keys&separator=/")
            ]
            + NAMES["key"],
            "/config/": ["", *kinds, *(f"{kind}/{name}" for kind in kinds[:3] for name in services)],
            "/query/": [f"{name}/{variant}" for name in NAMES["query"] for variant in ("explain", "execute?near=_ip")]
            + ["$query"],
            "/session/info/": ["$session"],
            "/intentions/": ["$intention"],
            "/state/": ["any", "passing", "critical"],
            "/gateway-": gates,
            "/node": [*nodes, "aaaaaaaa", uuid(self.hidden["node"][0])],
            "/acl/": ["web"],
        }.items():
            if words in pattern:
                return suffixes
        return [*services, "front"]

    def _options(self):
        draw, word = self.draw, self.draw.choice(WORDS)
        return [
            f"filter={quote(draw.choice(FILTERS).format(word))}", f"node-meta=color:{word}", f"tag={word}", "passing",
            f"near={draw.choice(NAMES['node'])}", "stale",
        ]  # fmt: skip

    async def requests(self):
        """(route, line, body). A route that is added to the table is asked with every service's name."""
        draw, calls = self.draw, []
        for route in self.api.node.agent._pipeline._table.routes:
            pattern = route.pattern
            if "GET" not in dict(route.methods) or pattern.startswith(UNSTEADY):
                continue
            paths = [pattern + end for end in self._path_suffixes(pattern)] if pattern.endswith("/") else [pattern]
            if "/intentions/" in pattern and not pattern.endswith("/"):
                pairs = [draw.sample(NAMES["service"], 2) for _ in range(6)] + [("vault", "front")]
                paths = [f"{pattern}?source={a}&destination={b}&by=destination&name={b}" for a, b in pairs]
            paths = [f"{path}?kind=" if "topology" in path else path for path in paths]
            calls += [(pattern, f"GET {path}", None) for path in paths]
            if pattern.startswith(
                ("/v1/catalog", "/v1/health", "/v1/internal/ui", "/v1/agent/services", "/v1/agent/ch")
            ):
                for path in draw.choices(paths, k=10):
                    options = "&".join(draw.sample(self._options(), draw.randint(1, 2)))
                    calls.append((pattern, f"GET {path}{'&' if '?' in path else '?'}{options}", None))
        for path in (
            f"health/service/{draw.choice(NAMES['service'])}",
            "health/service/front",
            "catalog/service/front",
        ):
            calls.append(("merge-central-config", f"GET /v1/{path}?merge-central-config", None))
        for text in FILTERS:
            calls.append(
                ("/v1/internal/ui/nodes", f"GET /v1/internal/ui/nodes?filter={quote(text.format('red'))}", None)
            )
        operations = [{"KV": {"Verb": verb, "Key": key}} for key in NAMES["key"] for verb in ("get", "get-tree")]
        operations += [{"KV": {"Verb": "get-or-empty", "Key": key}} for key in NAMES["key"]]
        for node in NAMES["node"]:
            operations.append({"Node": {"Verb": "get", "Node": {"Node": node}}})
            calls.append(("/v1/txn Node by ID", "PUT /v1/txn", [{"Node": {"Verb": "get", "Node": {"ID": uuid(node)}}}]))
            for name in draw.sample(NAMES["service"], 3):
                operations.append({"Service": {"Verb": "get", "Node": node, "Service": {"ID": name, "Service": name}}})
                operations.append({"Check": {"Verb": "get", "Check": {"Node": node, "CheckID": f"{name}-up"}}})
        return calls + [(f"/v1/txn {next(iter(op))}", "PUT /v1/txn", [op]) for op in operations]

    async def told(self, requests, secret):
        """Of each request: the answer without indexes and flags, and the flags."""
        await asyncio.sleep(10)  # coordinates and the agent's services reach the catalog
        responses = []
        for _, line, body in requests:
            answer = await self.api.ask(Template(line).substitute(self.ids), body, token=secret)
            headers = {name: text for name, text in answer.headers.items() if name not in IGNORED_HEADERS}
            flags = (headers.pop(FLAG_HEADER, None), FLAG_FIELD.findall(answer.body))
            text = FLAG_FIELD.sub(b'"Flag":0', INDEXES.sub(b'"Index":0', answer.body))
            if "/execute" in line and answer.status == 200:  # shuffled
                text = json.loads(text)
                text["Nodes"] = sorted(text["Nodes"], key=json.dumps)
            responses.append(((answer.status, headers, text), flags))
        return responses


async def find_differences(seed, site):
    """(stage, route) -> an example of an answer that changed."""
    api = await site.server(connect={"enabled": True})
    trial = Trial(api, seed)
    await trial.add_visible_rows()
    secret, requests, examples = await api.token(trial.rules), await trial.requests(), {}
    before = await trial.told(requests, secret)
    assert sum(status == 200 and len(body) > 50 for (status, _, body), _ in before) > 50, "the token sees too little"
    stages = {"rows": trial.add_hidden_rows, "instances": trial.add_hidden_instances,
              "neighbors": trial.add_hidden_neighbors}  # fmt: skip
    for stage, change in stages.items():
        await change()
        after = await trial.told(requests, secret)
        for (route, line, body), (old, old_flags), (new, new_flags) in zip(requests, before, after, strict=True):
            if old != new:
                shows_more = stage == "rows" and CONTENT.search(str(new[2]))  # than that something exists
                examples[stage, f"content at {route}" if shows_more else route] = (seed, line, body, old, new)
            elif old_flags != new_flags:
                selects = SELECTION.match(line)
                examples["any", "flag of a selection" if selects else "flag"] = (seed, line, old_flags, new_flags)
        before = after
    return examples


@cache
def simulate_differences(seed):
    return simulate(partial(find_differences, seed))


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [*SEEDS, *(pytest.param(seed, marks=pytest.mark.long) for seed in SLOW_SEEDS)])
def test_hidden_rows_affect_only_documented_responses(seed):
    allowed = set().union(*EXCEPTIONS.values())
    assert {
        location: example for location, example in simulate_differences(seed).items() if location not in allowed
    } == {}


def test_node_filter_cannot_match_a_hidden_service():
    """Each request is the first of its kind. The seeded test repeats its requests, so a cache could hide a leak."""

    async def scenario(site):
        api = await site.server()
        for name, color in (("web", "green"), ("bank", "red")):
            service = {"Service": name, "Meta": {"color": color}}
            await api.ok("PUT /v1/catalog/register", {"Node": "n1", "Address": "10.1.0.1", "Service": service})
        secret = await api.token(rule("node", "n1", "read") + rule("service", "web", "read"))
        for color, names in (("green", ["n1"]), ("red", [])):
            line = f"GET /v1/internal/ui/nodes?filter={quote(f'Services.Meta.color == {color}')}"
            assert [node["Node"] for node in json.loads((await api.ask(line, token=secret)).body)] == names

    simulate(scenario)


@pytest.mark.heavy
def test_documented_exceptions_match_observed_ones():
    manual = (Path(__file__).parents[3] / "docs/guides/access-control.md").read_text()
    section = manual.partition("### What hidden data can reveal")[2].partition("\n## ")[0]
    items = [" ".join(item.split()) for item in section.split("\n* ")[1:]]
    assert [[words for words in EXCEPTIONS if words in item] for item in items] == [[words] for words in EXCEPTIONS]
    assert set().union(*map(simulate_differences, SEEDS)) == set().union(*EXCEPTIONS.values())
