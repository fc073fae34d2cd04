"""Sidecars of the configuration, at the start and through a reload."""

import pytest

from pyconsul_agent.agent.services.reload import Definitions, load
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import NodeService, ServiceConnect, ServiceDefinition
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.sidecars import SUFFIX
from tests.unit.app.reload_support import make_config, run

ASKING = ServiceConnect(sidecar_service=ServiceDefinition())


def service(name, **sidecar):
    return {"name": name, "port": 80, "connect": {"sidecar_service": sidecar}}


def sidecar_ports(harness):
    services = harness.agent.state.live_services()
    return {key.removesuffix(SUFFIX): sidecar.port for key, sidecar in services.items() if key.endswith(SUFFIX)}


async def reload(harness, *services):
    harness.write(make_config(services=services))
    await harness.agent.reload()


def test_sidecar_ports_are_stable_across_reloads():
    async def scenario(harness):
        await reload(harness, service("api"), service("db"), service("web"))
        assert sidecar_ports(harness) == {"db": 21000, "web": 21001, "api": 21002}
        await reload(harness, service("web"), service("api"))
        assert sidecar_ports(harness) == {"web": 21001, "api": 21002}

    run(scenario, make_config(services=[service("db"), service("web")]))


def test_configured_port_is_not_auto_assigned():
    async def scenario(harness):
        assert sidecar_ports(harness) == {"db": 21002, "web": 21000}
        await reload(harness, service("db"), service("web", port=21002))
        assert sidecar_ports(harness) == {"db": 21000, "web": 21002}

    run(scenario, make_config(services=[service("db"), service("web", port=21000), {"name": "x", "port": 21001}]))


def test_reload_skips_port_of_api_registered_sidecar():
    async def scenario(harness):
        harness.agent._registry.add_service(NodeService(id="sent", service="sent", connect=ASKING), [])
        await reload(harness, service("db"))
        assert sidecar_ports(harness) == {"sent": 21000, "db": 21001}

    run(scenario)


def test_startup_skips_port_of_persisted_sidecar():
    async def scenario(harness):
        registry = harness.agent._registry
        await registry.run_durably(
            lambda: registry.add_service(NodeService(id="sent", service="sent", connect=ASKING), [])
        )
        registry.unload()
        load(registry, Definitions([ServiceDefinition(name="db", connect=ASKING)], []))
        assert sidecar_ports(harness) == {"sent": 21000, "db": 21001}

    run(scenario)


@pytest.mark.parametrize(
    ("added", "reason"),
    [
        ([service("api", check={"args": ["true"], "interval": "10s"})], "Scripts are disabled"),
        ([service("api"), service("web")], r"none left in the configured range \[21000, 21001\]"),
    ],
)
def test_failed_sidecar_registration_changes_nothing(added, reason):
    async def scenario(harness):
        before = harness.agent.state.entries()
        with pytest.raises(ConfigError, match=reason):
            await reload(harness, *added, service("db"))
        assert harness.agent.state.entries() == before

    run(scenario, make_config(services=[service("db")], ports={"sidecar_max_port": 21001}))


def test_invalid_sidecar_check_rejects_service():
    async def scenario(harness):
        script = CheckType(script_args=("true",), interval=duration(10))
        connect = ServiceConnect(sidecar_service=ServiceDefinition(check=script))
        with pytest.raises(ValueError, match="Scripts are disabled"):
            harness.agent._registry.add_service(NodeService(id="sent", service="sent", connect=connect), [])
        assert harness.agent.state.service("sent") is None

    run(scenario)


def test_sidecar_dropping_explicit_port_gets_one_from_range():
    async def scenario(harness):
        await reload(harness, service("db"))
        for connect in (ServiceConnect(sidecar_service=ServiceDefinition(port=20001)), ASKING):
            harness.agent._registry.add_service(NodeService(id="sent", service="sent", connect=connect), [])
        assert sidecar_ports(harness) == {"db": 21000, "sent": 21001}

    run(scenario, make_config(services=[service("db", port=20000)]))


def test_sidecar_inherits_tags_but_not_tag_override():
    async def scenario(harness):
        sidecars = [harness.agent.state.service(name + SUFFIX) for name in ("db", "web")]
        assert [(sidecar.tags, sidecar.enable_tag_override) for sidecar in sidecars] == [(("v1",), False), (None, True)]

    overridden = service("db") | {"tags": ["v1"], "enable_tag_override": True}
    run(scenario, make_config(services=[overridden, service("web", enable_tag_override=True)]))
