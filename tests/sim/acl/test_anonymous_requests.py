"""Every HTTP route and RPC method without a token, under default deny: nothing is written, and little is done.

Work is counted in steps of the interpreter (calls and lines), never timed.
"""

import asyncio
import contextlib
import itertools
import json
import sys
import types
import typing
from functools import partial
from string import Template

import pytest

from conformance.acl.matrix import FOLDER, GOSSIP_KEY, UNKNOWN_SECRET, Replay
from pyconsul_agent.acl.methods import ACCESS_BY_METHOD
from pyconsul_agent.errors import PermissionDenied, RPCError
from pyconsul_agent.primitives.record import fields, is_record
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.base import to_go_time
from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.config_entry import ServiceConfigEntry
from pyconsul_agent.structs.federation import FederationState, FederationStateRequest
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.slices import run_steps
from pyconsul_agent.structs.subscribe import Topic
from pyconsul_agent.wire import msgpack, netrpc
from tests.support.acl_cluster import ROOT, USER_ADDRESS, rule, simulate

PLAN = json.loads((FOLDER / "requests.json").read_text())
"""The state and the requests of the recorded matrix, which are the ordinary arguments of most routes."""
HIDDEN_ROWS = 40
"""Of each kind. One step for each of them is more than `SLACK`."""
SLACK = 30
COUNTED = tuple(
    f"pyconsul_agent.{name}." for name in ("acl", "agent", "interfaces", "query", "server", "state", "structs", "wire")
)
"""Gossip, raft and the simulator go on meanwhile, and are left out."""
LARGE_STEPS_MAX = 20_000
"""Of refusing a large request, which has more than 150,000 values."""
COORDINATE = {"Vec": [0.0] * 8, "Error": 1.5, "Height": 0.1}
MORE_REQUESTS = [
    ("DELETE /v1/connect/intentions/exact?source=web&destination=default/", None),
    ("GET /v1/catalog/nodes?near=n1&node-meta=rack:a&filter=Node+matches+n", None),
    ("GET /v1/catalog/services?node-meta=rack:a", None),
    ("GET /v1/health/service/web?tag=a&passing&near=_agent", None),
    ("GET /v1/health/state/passing", None),
    ("GET /v1/kv/?keys&separator=/", None),
    ("GET /v1/kv/?recurse", None),
    ("GET /v1/query/q-web/execute?near=_ip", None),
    ("PUT /v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}}),
    ("PUT /v1/catalog/register", {"Node": "n1", "SkipNodeUpdate": True}),
    ("PUT /v1/txn", []),
    ("PUT /v1/txn", [{"KV": {"Verb": "lock", "Key": "held", "Session": "${sa}"}}]),
    ("PUT /v1/txn", [{"KV": {"Verb": "get-or-empty", "Key": "app/a"}}]),
]
OPERATIONS = {
    "op": ("", "set", "delete", "delete-tree", "lock", "create", "update", "destroy", "upsert", "delete-all"),
    "verb": ("get", "get-tree", "set", "delete", "lock"),
    "operation": ("list", "install"),
}


async def steps(work):
    """How many steps the interpreter takes for `work()`, in all tasks, in the packages of `COUNTED`."""
    count = 0

    def step(frame, event, argument):
        nonlocal count
        count += 1
        return step

    def call(frame, event, argument):
        return step if frame.f_globals.get("__name__", "").startswith(COUNTED) else None

    before = sys.gettrace()
    sys.settrace(call)
    try:
        await work()
    finally:
        sys.settrace(before)
    return count


async def excess(work, limit):
    """Steps beyond `limit`. A timer of the agent may fall into one try, but not into five."""
    counts = []
    while len(counts) < 5 and min(counts, default=limit + 1) > limit:
        counts.append(await steps(work))
    return max(0, min(counts) - limit)


class Walk:
    """A server with the state of the matrix, and a caller without a token."""

    def __init__(self, api, names):
        self.api = api
        self.server = api.node.server
        self.names = names
        self.wrote = set()
        """The requests during which the raft log grew."""
        self._serial = itertools.count()

    @classmethod
    async def start(cls, site):
        api = await site.server("node-a", encrypt=GOSSIP_KEY, connect={"enabled": True})
        replay = Replay(api)
        for line, body, name in PLAN["state"]:
            await replay.manage(line, body)
            replay.names[name] = replay.names["answer"]
        await api.ok(f"PUT /v1/kv/held?acquire={replay.names['s1']}")
        walk = cls(api, replay.names | {"answer": UNKNOWN_SECRET})
        await walk.add_hidden_rows(range(2))
        return walk

    def routes(self):
        table = self.api.node.agent._pipeline._table
        return [(method, route) for route in table.routes for method, _ in route.methods]

    def methods(self):
        return [endpoint.method for endpoint in self.server._dispatcher._endpoints.values()]

    @contextlib.contextmanager
    def _detect_writes(self, title):
        before = self.server._raft.last_index
        yield
        if self.server._raft.last_index != before:
            self.wrote.add(title)

    async def ask(self, line, body):
        """Each request is new to the agent, so that no HTTP cache answers it."""
        with self._detect_writes(line):
            return await self.api.ask(f"{line}{'&' if '?' in line else '?'}try={next(self._serial):06}", body, token="")

    async def call(self, name, body):
        """The error of an RPC call, if any."""
        with self._detect_writes(name):
            try:
                await self.server._dispatcher.serve(name, body, (USER_ADDRESS, 1))
            except RPCError as error:
                return error
        return None

    async def subscribe(self, topic):
        feeds = self.server._streaming.feeds
        with feeds.read(topic, "web", (await self.server.tokens.resolve("")).authorizer) as (feed, _):
            assert run_steps(feed.snapshot())[1] == []
        feeds.close()

    def ordinary(self):
        """Title -> what sends it."""
        calls = [(call["do"], call.get("body")) for call in PLAN["calls"] if " /" in call["do"]] + MORE_REQUESTS
        for method, route in self.routes():
            suffixes = ("", "web", "n1", "gate", UNKNOWN_SECRET) if route.pattern.endswith("/") else ("",)
            calls += [(f"{method} {route.pattern}{end}", None if method == "GET" else {}) for end in suffixes]
        senders = {}
        for line, body in calls:
            text = body if isinstance(body, str) else "" if body is None else json.dumps(body)
            line, text = (Template(template).substitute(self.names) for template in (line, text))
            senders[f"{line} {text}"] = partial(self.ask, line.replace("127.0.0.1", self.api.node.ip), text)
        for method in self.methods():
            bodies = {msgpack.encode(self._sample_value(method.request, "", turn)): turn for turn in range(10)}
            bodies[msgpack.encode(method.request())] = "empty"
            senders |= {f"{method.name} {turn}": partial(self.call, method.name, body) for body, turn in bodies.items()}
        return senders | {f"subscribe {topic}": partial(self.subscribe, topic) for topic in Topic if topic}

    def _sample_value(self, form, name, turn):
        """A value of a request's type that names rows which exist; None leaves the field as it is."""
        if name in OPERATIONS:
            choice = OPERATIONS[name][turn % len(OPERATIONS[name])]
            return choice if form is str else None
        if name == "sidecar_service":  # the type contains itself
            return None
        if name == "entry":
            return ServiceConfigEntry(kind="service-defaults", name="web")
        if typing.get_origin(form) in (types.UnionType, typing.Union):
            return self._sample_value(typing.get_args(form)[0], name, turn)
        if name in ("ops", "entries"):
            return (self._sample_value(typing.get_args(form)[0], "", turn),)
        if is_record(form):
            hints = typing.get_type_hints(form)
            values = {field.name: self._sample_value(hints[field.name], field.name, turn) for field in fields(form)}
            return form(**{key: value for key, value in values.items() if value is not None})
        texts = {
            "node": "n1", "address": "10.0.0.1", "state": "any", "key": "app/a", "query_id_or_name": "q-web",
            "session_id": self.names["s1"], "query_id": self.names["qweb"], "intention_id": self.names["intention"],
            **dict.fromkeys(("name", "service", "service_name", "source_name", "destination_name"), "web"),
        }  # fmt: skip
        text = texts.get(name)
        return text if form is str else text.encode() if text and form is bytes else None

    async def add_hidden_rows(self, numbers):
        """Rows of every kind, under new names and under those that the requests ask for."""
        for n in numbers:
            node, name, check = {"Node": f"more-{n}", "Address": "10.1.0.1"}, f"more-{n}", {"Status": "passing"}
            proxy = {"DestinationServiceName": "web", "Upstreams": [{"DestinationName": name, "LocalBindPort": 1}]}
            for line, body in [
                ("PUT /v1/catalog/register", node | {"Service": {"Service": "web"}, "NodeMeta": {"rack": "a"}}),
                ("PUT /v1/catalog/register", node | {"Check": check | {"Name": "up", "ServiceID": "web"}}),
                ("PUT /v1/catalog/register", node | {"Service": {
                    "Service": "gate", "Kind": "terminating-gateway", "Port": 1}}),
                ("PUT /v1/catalog/register", node | {"Node": "n1", "Address": "10.0.0.1", "Service": {
                    "Service": name, "Kind": "connect-proxy", "Port": 1, "Proxy": proxy}, "Check": {"Name": name}}),
                ("PUT /v1/coordinate/update", {"Node": name, "Coord": COORDINATE}),
                ("PUT /v1/agent/service/register", {"Name": "web", "ID": name, "Check": {"TTL": "24h"}}),
                (f"PUT /v1/kv/app/{name}", "1"),
                (f"PUT /v1/kv/app/gone-{n}", "1"),
                (f"DELETE /v1/kv/app/gone-{n}", None),
                ("PUT /v1/session/create", {"Node": "n1", "NodeChecks": []}),
                ("POST /v1/query", {"Name": name, "Service": {"Service": "web"}}),
                ("POST /v1/query", {"Name": f"{name}-", "Template": {"Type": "name_prefix_match"},
                                    "Service": {"Service": "web"}}),
                ("PUT /v1/config", {"Kind": "service-defaults", "Name": name}),
                (f"PUT /v1/connect/intentions/exact?source={name}&destination=web", {"Action": "allow"}),
                (f"PUT /v1/connect/intentions/exact?source=web&destination={name}", {"Action": "allow"}),
                ("PUT /v1/event/fire/deploy", None),
            ]:  # fmt: skip
                await self.api.ok(line, body)
            await self.api.token(rule("key", name, "read"))
            gateway = CheckServiceNode(node=Node(node=name), service=NodeService(service=name, kind="mesh-gateway"))
            state = FederationState(datacenter=name, mesh_gateways=(gateway,), updated_at=to_go_time(1))
            request = FederationStateRequest(op="upsert", state=state, token=ROOT)
            await self.server._dispatcher.call(methods.FEDERATION_STATE_APPLY, request)
        await asyncio.sleep(10)  # coordinates and the agent's services reach the catalog


@pytest.mark.heavy
@pytest.mark.parametrize("caches_queries", [True, False])
def test_anonymous_requests_are_read_only_and_not_slowed_by_hidden_rows(caches_queries):
    async def scenario(site):
        walk = await Walk.start(site)
        walk.server._query_cache._is_enabled = caches_queries
        requests, before = walk.ordinary(), {}
        for title, send in requests.items():
            await send()  # imports, and what is computed once
            before[title] = await steps(send)
        await walk.add_hidden_rows(range(2, 2 + HIDDEN_ROWS))
        excess_by_title = {title: await excess(send, before[title] + SLACK) for title, send in requests.items()}
        assert walk.wrote == set()
        assert not any(excess_by_title.values()), "\n".join(
            f"{extra_cost}: {title}" for title, extra_cost in excess_by_title.items() if extra_cost
        )

    simulate(scenario)


@pytest.mark.heavy
def test_large_anonymous_body_is_rejected_before_decoding():
    async def scenario(site):
        walk = await Walk.start(site)
        for method, route in walk.routes():
            if method == "GET":
                continue
            objects = b"{}," * ((route.body_bytes_max or 2**20) // 3 - 30) + b"{}"
            body = b'{"Kind":"service-intentions","Name":"web","Sources":[%b]}' % objects
            if route.pattern == "/v1/txn":
                body = b"[%b]" % objects[: 512 * 1024 - 3]
            line = f"{method} {route.pattern}" + "web" * route.pattern.endswith("/")
            if route.pattern == "/v1/kv-expiry/":
                line += "?expire-after=1h"
            assert (await walk.ask(line, body)).status == 403, line
            assert not await excess(partial(walk.ask, line, body), LARGE_STEPS_MAX), line
        assert walk.wrote == set()

    simulate(scenario)


@pytest.mark.parametrize("size", [2**19, pytest.param(netrpc.BODY_BYTES_MAX, marks=pytest.mark.heavy)])
def test_large_anonymous_rpc_is_rejected_before_decoding(size):
    elements = [{}] * 200_000
    body = msgpack.pack({"Datacenter": "dc1", "Ops": elements, "Checks": elements, "Payload": b"x" * (size - 400_100)})

    async def scenario(site):
        walk = await Walk.start(site)
        for method in walk.methods():
            assert ACCESS_BY_METHOD[method.name].free_bytes < len(body) <= size
            assert isinstance(await walk.call(method.name, body), PermissionDenied), method.name
            assert not await excess(partial(walk.call, method.name, body), LARGE_STEPS_MAX), method.name
        assert walk.wrote == set()

    simulate(scenario)


@pytest.mark.gate
def test_topology_cost_is_independent_of_hidden_instances():
    async def scenario(site):
        walk = await Walk.start(site)
        secret = await walk.api.token(rule("service", "web", "read") + rule("node_prefix", "", "read"))
        serial = itertools.count()

        async def ask():
            topology = await walk.api.ok(f"GET /v1/internal/ui/service-topology/web?kind=&{next(serial)}", token=secret)
            assert topology["FilteredByACLs"]

        await ask()
        before = await steps(ask)
        for n in range(HIDDEN_ROWS):
            instance = {"Node": "n2", "Address": "10.0.0.2", "Service": {"Service": "more-0", "ID": f"more-0-{n}"}}
            await walk.api.ok("PUT /v1/catalog/register", instance)
        assert not await excess(ask, before + SLACK)

    simulate(scenario)
