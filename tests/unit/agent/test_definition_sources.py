"""Random valid services, written by each way in: the same service is found everywhere."""

import io
import json
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from pyconsul_agent.app.compose import Agent
from pyconsul_agent.cli.main import main
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.runtime.raft.memory_storage import MemoryRaftStorage, RaftDisk
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.http_client import request
from pyconsul_agent.sim.world import World
from pyconsul_agent.structs.catalog import ServiceDefinition
from pyconsul_agent.structs.service_rules import definition_checks, to_node_service
from pyconsul_agent.telemetry.logging import LogStream
from pyconsul_agent.wire.go.gojson_reader import decode
from tests.support.waiting import eventually

IP = "10.0.0.1"
EXAMPLES = 40
FILE = "/c/service"

# --- definitions, by the keys of files -----------------------------------------------------------------------------

NAMES = st.sampled_from(["web", "db-1", "Api", "é", "a b", "x.y", "80"])
TEXTS = st.text('aB1 _-"\\/<&>é€\n\t{}#', max_size=8)
SPANS = st.sampled_from(["24h", "30h1.5s", "90000000ms"])
KEYS = st.text("abC_-1", min_size=1, max_size=6)
PORTS = st.integers(1, 65535)


def optional_fields(**fields):
    """A block with some of these keys."""
    return st.fixed_dictionaries({}, optional=fields)


def block(required, **fields):
    return st.fixed_dictionaries(required, optional=fields)


COMMON = {"notes": TEXTS, "status": st.sampled_from(["passing", "warning", "critical"])}
INTERVAL_FIELDS = {"interval": SPANS}
OPTIONAL_CHECK_FIELDS = {
    "timeout": SPANS,
    "success_before_passing": st.integers(0, 3),
    "output_max_size": st.integers(1, 4096),
}
CHECKS = st.one_of(
    block({"ttl": SPANS}, deregister_critical_service_after=SPANS, **COMMON),
    block(
        {"http": st.just("http://10.0.0.1:1/"), **INTERVAL_FIELDS},
        method=st.sampled_from(["GET", "PUT"]), body=TEXTS, tls_skip_verify=st.booleans(),
        header=st.dictionaries(KEYS, st.lists(TEXTS, min_size=1, max_size=2), max_size=2), **OPTIONAL_CHECK_FIELDS,
        **COMMON,
        expect=block(
            {"status": st.lists(st.integers(100, 599), min_size=1, max_size=2)}, body=st.just(r"^\d+ é"),
            json=st.dictionaries(KEYS, st.one_of(TEXTS, st.booleans(), st.integers(0, 9)), min_size=1, max_size=2),
        ),
    ),
    block({"tcp": st.just("10.0.0.1:1"), **INTERVAL_FIELDS}, **OPTIONAL_CHECK_FIELDS, **COMMON),
    block(
        {"args": st.lists(TEXTS, min_size=1, max_size=3).map(lambda words: ["true", *words]), **INTERVAL_FIELDS},
        **OPTIONAL_CHECK_FIELDS,
    ),
    block({"grpc": st.just("10.0.0.1:1"), **INTERVAL_FIELDS}, grpc_use_tls=st.booleans(), **COMMON),
)  # fmt: skip
OPAQUE = st.dictionaries(
    KEYS,
    st.one_of(TEXTS, st.integers(0, 9), st.booleans(), st.lists(st.integers(0, 9), min_size=2, max_size=3),
              st.dictionaries(KEYS, TEXTS, min_size=1, max_size=2),
              st.dictionaries(KEYS, st.fixed_dictionaries({"deep": st.fixed_dictionaries({"er": TEXTS})}), min_size=1)),
    min_size=1, max_size=3,
)  # fmt: skip
"""Settings that only a proxy understands. Files make no difference between a list of one and its element."""
UPSTREAMS = block(
    {"destination_name": NAMES, "local_bind_port": PORTS}, config=OPAQUE, datacenter=KEYS,
    mesh_gateway=optional_fields(mode=st.sampled_from(["local", "remote"])),
)  # fmt: skip
EXPOSE_PATHS = block(
    {"path": st.just("/x"), "local_path_port": PORTS, "listener_port": PORTS, "protocol": st.just("http")}
)
PROXIES = block(
    {"config": OPAQUE},
    expose=optional_fields(checks=st.booleans(), paths=st.lists(EXPOSE_PATHS, min_size=1, max_size=1)),
    upstreams=st.lists(UPSTREAMS, min_size=1, max_size=2, unique_by=lambda upstream: upstream["local_bind_port"]),
)  # fmt: skip


def checks_with_ids(checks):
    return [{**check, "id": f"c{number}", "name": f"check {number}"} for number, check in enumerate(checks)]


SERVICES = block(
    {"name": NAMES, "id": st.just("one")},
    port=PORTS, tags=st.lists(TEXTS, max_size=3), meta=st.dictionaries(KEYS, TEXTS, max_size=3),
    address=st.just("host.example"), enable_tag_override=st.booleans(), token=KEYS,
    weights=block({"passing": st.integers(1, 9), "warning": st.integers(0, 9)}),
    tagged_addresses=st.dictionaries(KEYS, block({"address": st.just("10.1.1.1"), "port": PORTS}), max_size=2),
    checks=st.lists(CHECKS, min_size=1, max_size=3).map(checks_with_ids),
    connect=st.one_of(
        block({"native": st.booleans()}), block({"sidecar_service": block({"port": PORTS, "proxy": PROXIES})}),
    ),
).filter(lambda service: "port" in service or not service.get("connect", {}).get("native"))  # fmt: skip

# --- the same in other spellings -----------------------------------------------------------------------------------

OPEN = ("meta", "header", "tagged_addresses", "config", "json")
"""Blocks whose keys are their author's."""
CAPITAL = {"id": "ID", "ttl": "TTL", "http": "HTTP", "tcp": "TCP", "grpc": "GRPC", "tls": "TLS"}


def go_name(key):
    if key in ("args", "grpc_use_tls"):
        return {"args": "ScriptArgs", "grpc_use_tls": "GRPCUseTLS"}[key]
    return "".join(CAPITAL.get(word, word.capitalize()) for word in key.split("_"))


def as_body(value, key=""):
    """A block of a file as a body of the HTTP API."""
    if isinstance(value, list):
        return [as_body(child, key) for child in value]
    if not isinstance(value, dict) or key == "config":
        return value
    if key in OPEN:
        return {name: as_body(child) for name, child in value.items()}
    names = {name: "CheckID" if key == "checks" and name == "id" else go_name(name) for name in value}
    return {names[name]: as_body(child, name) for name, child in value.items()}


def capital(value, key=""):
    """A block with keys as people write them who know the HTTP API."""
    if isinstance(value, list):
        return [capital(child, key) for child in value]
    if not isinstance(value, dict) or key == "config":
        return value
    return {name if key in OPEN else name.upper(): capital(child, name) for name, child in value.items()}


def as_hcl(value):
    """The inside of a block."""
    return "\n".join(line for key, child in value.items() for line in hcl_lines(key, child))


def hcl_lines(key, value):
    if isinstance(value, dict):
        yield f"{json.dumps(key)} {{\n{as_hcl(value)}\n}}"
    elif value and isinstance(value, list) and isinstance(value[0], dict):
        for element in value:
            yield from hcl_lines(key, element)
    else:
        yield f"{json.dumps(key)} = {json.dumps(value)}"


# --- an agent that is told by each way -----------------------------------------------------------------------------


class OneFile:
    """A file system with the configuration in one file."""

    name, text = f"{FILE}.json", "{}"

    def holds(self, kind, text):
        self.name, self.text = f"{FILE}.{kind}", text

    def is_dir(self, path):
        return False

    def exists(self, path):
        return path == self.name

    def read(self, path, *, bytes_max):
        return self.text.encode()


class SharedServer:
    """A server in a simulated world, kept for all examples."""

    def __init__(self):
        self.world = World(seed=7, time_max_s=1e7, steps_max=10**8)
        self.file = OneFile()
        self.world.run(self._start())

    def options(self):
        flags = {"bind_addr": IP, "client_addr": IP, "data_dir": "/d", "server": True, "bootstrap": True,
                 "enable_script_checks": True, "ports": {"grpc": -1, "dns": -1}}  # fmt: skip
        interfaces = [InterfaceAddress("eth0", IP, is_loopback=False, is_default_route=True)]
        sources = Sources(flags=flags, paths=(self.file.name,))
        return configure(sources, files=self.file, interfaces=interfaces, hostname="n")

    async def _start(self):
        env = make_env(self.world, self.world.host(IP))
        env.files.make_dirs("/d")
        worker, self.net = env.blocking.worker("raft"), env.net
        self.agent = Agent(
            self.options(), env, LogStream(write=lambda text: None, wall_ns=env.clock.wall_ns),
            lambda _: MemoryRaftStorage(RaftDisk(), blocking=worker), reread=self.options,
        )  # fmt: skip
        await self.agent.start()
        await self.until("/v1/catalog/nodes", bool)
        await self.put("/v1/agent/service/register", {"Name": "other"})

    def close(self):
        self.world.run(self.agent.stop())
        self.world.close()

    async def put(self, path, body=None):
        data = b"" if body is None else json.dumps(body).encode()
        answer = await request(self.net, (IP, 8500), "PUT", path, data)
        assert answer.status == 200, (path, body, answer.body)

    async def until(self, path, holds):
        """The answer as soon as it is as wanted."""
        answer = None

        async def is_wanted():
            nonlocal answer
            answer = await request(self.net, (IP, 8500), "GET", path)
            return answer.status == 200 and holds(json.loads(answer.body))

        await eventually(is_wanted, path, timeout_s=30, every_s=0.1, detail=lambda: answer)
        return json.loads(answer.body)

    async def found(self, node, count):
        """The service and its checks in the catalog, without what is of this registration only."""
        node_services = await self.until(f"/v1/catalog/node/{node}", lambda row: row and "one" in row["Services"])
        of_service = f"/v1/health/node/{node}?filter=ServiceID==one"
        checks = await self.until(of_service, lambda rows: len(rows) == count)
        service = {key: value for key, value in node_services["Services"]["one"].items() if key not in INDEXES}
        return service, sorted(
            ({key: row[key] for key in CHECK_FIELDS} for row in checks), key=lambda row: row["CheckID"]
        )

    async def gone(self):
        await self.until("/v1/catalog/node/n", lambda row: "one" not in row["Services"])

    async def by_file(self, kind, text, count):
        self.file.holds(kind, text)
        await self.put("/v1/agent/reload")
        registered_state = await self.found("n", count)
        self.file.holds(kind, "")
        await self.put("/v1/agent/reload")
        await self.gone()
        return registered_state

    async def by_body(self, body, count):
        await self.put("/v1/agent/service/register", body)
        registered_state = await self.found("n", count)
        await self.put("/v1/agent/service/deregister/one")
        await self.gone()
        return registered_state

    async def by_catalog(self, body):
        """Another node registers the service as it is in the catalog."""
        connect = {key: value for key, value in body.get("Connect", {}).items() if key == "Native"}
        service = {**body, "Service": body["Name"], "Connect": connect}
        checks = [
            {
                "Node": "m",
                "ServiceID": "one",
                "Status": "critical",
                **{key: check[key] for key in CHECK_FIELDS if key in check},
            }
            for check in body.get("Checks", ())
        ]
        service = {key: value for key, value in service.items() if key not in ("Name", "Checks", "Token")}
        await self.put("/v1/catalog/register", {"Node": "m", "Address": IP, "Service": service, "Checks": checks})
        registered_state = await self.found("m", len(checks))
        await self.put("/v1/catalog/deregister", {"Node": "m"})
        return registered_state


INDEXES = ("CreateIndex", "ModifyIndex")
CHECK_FIELDS = ("CheckID", "Name", "Status", "Notes", "ServiceID", "ServiceName", "ServiceTags")


def cli_register_body(files, monkeypatch):
    """What `services register` sends for the file."""
    bodies = []
    api = SimpleNamespace(perform=lambda failed, call: bodies.append(call.body))
    monkeypatch.setattr("pyconsul_agent.cli.command.build_api", lambda *_: api)
    errors = io.StringIO()
    code = main(
        ["services", "register", files.name], out=io.StringIO(), err=errors, environ={},
        make_env=lambda: SimpleNamespace(files=files),
    )  # fmt: skip
    assert (code, len(bodies)) == (0, 1), errors.getvalue()
    return json.loads(bodies[0])


def service_and_checks(definition):
    """What a definition registers."""
    return to_node_service(definition), definition_checks(definition)


@pytest.mark.heavy
def test_service_is_identical_from_every_source(monkeypatch):
    server = SharedServer()

    @settings(
        max_examples=EXAMPLES, deadline=None, derandomize=True, database=None, phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )  # fmt: skip
    @given(SERVICES)
    def same_everywhere(service):
        body, count = as_body(service), len(service.get("checks", ()))
        texts = {"json": json.dumps({"SERVICE": capital(service)}), "hcl": f"service {{\n{as_hcl(service)}\n}}"}
        definitions = {"API": decode(ServiceDefinition, body)}
        for kind, text in texts.items():
            server.file.holds(kind, text)
            (definitions[kind],) = server.options().services
        cli_body = cli_register_body(server.file, monkeypatch)
        definitions["CLI"] = decode(ServiceDefinition, cli_body)
        for source, definition in definitions.items():
            assert service_and_checks(definition) == service_and_checks(definitions["API"]), source

        async def found():
            yield "API", await server.by_body(body, count)
            yield "CLI", await server.by_body(cli_body, count)
            for kind, text in texts.items():
                yield kind, await server.by_file(kind, text, count)
            yield "catalog", await server.by_catalog(body)

        async def compare():
            first = None
            async for source, result in found():
                first = first or result
                assert result == first, source

        server.world.run(compare())

    try:
        same_everywhere()
    finally:
        server.close()


def test_api_returns_checks_and_proxies_from_config_file():
    path = {"path": "/x", "local_path_port": 1, "listener_port": 2}
    proxy = {"destination_service_name": "web", "expose": {"paths": [path]}}
    check = {"name": "port", "tcp": "10.0.0.1:1", "interval": "90s", "timeout": "2s"}
    services = [
        {"name": "web", "check": check},
        {"name": "proxy", "kind": "connect-proxy", "port": 3, "proxy": proxy},
        {"name": "gateway", "kind": "mesh-gateway", "port": 4},
    ]
    server = SharedServer()
    try:
        server.file.holds("json", json.dumps({"services": services, "check": check}))
        server.world.run(server.put("/v1/agent/reload"))
        checks = server.world.run(server.until("/v1/agent/checks", bool))
        agent_services = server.world.run(server.until("/v1/agent/services", bool))
    finally:
        server.close()
    assert (checks["port"]["Interval"], checks["port"]["Timeout"]) == ("1m30s", "2s")
    assert checks["service:web"]["Type"] == "tcp"
    assert agent_services["proxy"]["Proxy"]["Expose"]["Paths"][0]["ParsedFromCheck"] is False
    assert "Proxy" in agent_services["gateway"]
