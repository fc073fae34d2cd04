"""Containers are judged as registrations over HTTP are, and their secrets are not published."""

import random
from types import SimpleNamespace

import pytest

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.acl.rules import parse_rules
from pyconsul_agent.agent.checks.runners import CheckDependencies
from pyconsul_agent.agent.containers.description import SOURCE_META, container_services
from pyconsul_agent.agent.services.local import LocalState, NodeInfo
from pyconsul_agent.agent.services.persist import Persistence
from pyconsul_agent.agent.services.registry import CheckSettings, Registry
from pyconsul_agent.app.factories import make_container_registrar
from pyconsul_agent.config.options import Options, Resolved
from pyconsul_agent.env.real import RealClock, RealFiles, real_env
from pyconsul_agent.errors import NoServers
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.checks import CheckType
from tests.support.docker_engine import container, fake_engine
from tests.support.loops import run_async
from tests.support.raft_cluster import Recorder

PORTS = {"80/tcp": 8000}


class Tokens:
    """Every token may write the services `job-*`."""

    is_away = False

    async def resolve(self, secret):
        if self.is_away:
            raise NoServers
        rules = parse_rules('service_prefix "job-" { policy = "write" }')
        return SimpleNamespace(authorizer=Authorizer(rules, default_allow=False))


def test_container_is_limited_by_registration_token(tmp_path):
    async def scenario():
        log, tokens = Recorder(), Tokens()
        state = LocalState(NodeInfo("n", "id", "10.0.0.1", "dc1", {}, {}), on_change=lambda: None)
        tools = CheckDependencies(RealClock(), random.Random(1), *[None] * 8)
        registry = Registry(state, Persistence(RealFiles(), "", None, log), CheckSettings(), tools, log)
        registry.add_service(NodeService(id="payments", service="payments"), [])
        registry.add_service(NodeService(id="marked", service="marked", meta=SOURCE_META), [])
        registry.add_check(CheckType(check_id="service:disk", name="disk", ttl=duration(60)))
        acl = type(Options().acl)(enabled=True)
        options = Options(register_containers="published", acl=acl, resolved=Resolved(advertise="10.0.0.1"))
        env = replace(real_env(), environ={"DOCKER_HOST": f"unix://{tmp_path}/engine"})
        containers = make_container_registrar(options, env, registry, OwnTokens(), tokens, log)

        async def names():
            await containers.sync_services()
            return {service.service for service in state.live_services().values()}

        async with fake_engine(tmp_path / "engine") as engine:
            engine.run("job-a", ports=PORTS, labels={"SERVICE_NAME": "job-a", "SERVICE_ID": "payments"})
            engine.run(
                "b", ports=PORTS, labels={"SERVICE_NAME": "job-b", "SERVICE_ID": "disk", "SERVICE_CHECK_TTL": "1m"}
            )
            engine.run("c", ports=PORTS, labels={"SERVICE_NAME": "bank"})
            engine.run("d", ports=PORTS, labels={"SERVICE_NAME": "job-d"})
            tokens.is_away = True
            assert await names() == {"payments", "marked"}
            tokens.is_away = False
            assert await names() == {"payments", "marked", "job-d"}
            assert state.check("service:disk").service_id == ""
            assert "Missing service:write on bank" in str(log.lines)
            tokens.is_away = True
            assert await names() == {"payments", "marked", "job-d"}
            engine.end("d")
            assert await names() == {"payments", "marked"}
        await registry.stop()

    run_async(scenario())


def derive_service(variables=(), labels=None):
    inspection = container("web", ports=PORTS, labels=labels or {})
    inspection["Config"]["Env"] = list(variables)
    return container_services(inspection, "published", node="n1", address="10.0.0.1")[0]


@pytest.mark.parametrize(
    "variable",
    [
        "SERVICE_ACCOUNT_PASSWORD=tiger",
        "SERVICE_80_API_KEY=tiger",
        "SERVICE_TOKEN=tiger",
        "SERVICE_DB=postgres://user:tiger@db/",
        "SERVICE_BUS=Endpoint=sb://bus/;SharedAccessKey=tiger",
        'SERVICE_ACCOUNT={"private_key": "tiger"}',
        "SERVICE_ACCOUNT=" + "tiger" * 200,
    ],
    ids=lambda variable: variable[:24],
)
def test_variable_is_omitted_from_metadata(variable):
    assert derive_service([variable], {"SERVICE_REGION": "north"}).service.meta == {
        "region": "north",
        "container": "web",
        **SOURCE_META,
    }


def test_label_is_copied_to_meta_and_redacted_in_errors():
    assert derive_service(labels={"SERVICE_ROUTING_KEY": "a"}).service.meta["routing_key"] == "a"
    with pytest.raises(ValueError, match=r"\('notes', '\*\*\*'\): Value is too long"):
        derive_service(labels={"SERVICE_NOTES": "tiger" * 200})


def test_invalid_status_is_rejected():
    with pytest.raises(ValueError, match="SERVICE_CHECK_INITIAL_STATUS must be one of"):
        derive_service(labels={"SERVICE_CHECK_TTL": "1m", "SERVICE_CHECK_INITIAL_STATUS": "fine"})
