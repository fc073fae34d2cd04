"""Sidecars of the configuration, at the start and through a reload."""

import pytest

from pyconsul_agent.agent.reload import Definitions, load
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import NodeService, ServiceConnect, ServiceDefinition
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.sidecars import SUFFIX
from tests.unit.app.reload_support import configured, run

ASKING = ServiceConnect(sidecar_service=ServiceDefinition())


def service(name, **sidecar):
    return {"name": name, "port": 80, "connect": {"sidecar_service": sidecar}}


def ports(it):
    services = it.agent.state.live_services()
    return {key.removesuffix(SUFFIX): each.port for key, each in services.items() if key.endswith(SUFFIX)}


async def reload(it, *services):
    it.write(configured(services=services))
    await it.agent.reload()


def test_sidecars_keep_their_ports_when_others_come_and_go():
    async def scenario(it):
        await reload(it, service("api"), service("db"), service("web"))
        assert ports(it) == {"db": 21000, "web": 21001, "api": 21002}
        await reload(it, service("web"), service("api"))
        assert ports(it) == {"web": 21001, "api": 21002}

    run(scenario, configured(services=[service("db"), service("web")]))


def test_a_port_that_the_configuration_names_is_not_assigned():
    async def scenario(it):
        assert ports(it) == {"db": 21002, "web": 21000}
        await reload(it, service("db"), service("web", port=21002))
        assert ports(it) == {"db": 21000, "web": 21002}

    run(scenario, configured(services=[service("db"), service("web", port=21000), {"name": "x", "port": 21001}]))


def test_a_reload_does_not_assign_the_port_of_a_sidecar_that_came_over_http():
    async def scenario(it):
        it.agent._registry.add_service(NodeService(id="sent", service="sent", connect=ASKING), [])
        await reload(it, service("db"))
        assert ports(it) == {"sent": 21000, "db": 21001}

    run(scenario)


def test_a_start_does_not_assign_the_port_of_a_sidecar_that_is_kept_on_disk():
    async def scenario(it):
        registry = it.agent._registry
        await registry.run_durably(
            lambda: registry.add_service(NodeService(id="sent", service="sent", connect=ASKING), [])
        )
        registry.unload()
        load(registry, Definitions([ServiceDefinition(name="db", connect=ASKING)], []))
        assert ports(it) == {"sent": 21000, "db": 21001}

    run(scenario)


@pytest.mark.parametrize(
    ("added", "reason"),
    [
        ([service("api", check={"args": ["true"], "interval": "10s"})], "Scripts are disabled"),
        ([service("api"), service("web")], r"none left in the configured range \[21000, 21001\]"),
    ],
)
def test_a_sidecar_that_cannot_be_registered_leaves_everything_as_it_was(added, reason):
    async def scenario(it):
        before = it.agent.state.entries()
        with pytest.raises(ConfigError, match=reason):
            await reload(it, *added, service("db"))
        assert it.agent.state.entries() == before

    run(scenario, configured(services=[service("db")], ports={"sidecar_max_port": 21001}))


def test_a_service_is_not_registered_when_a_check_of_its_sidecar_is_refused():
    async def scenario(it):
        script = CheckType(script_args=("true",), interval=duration(10))
        connect = ServiceConnect(sidecar_service=ServiceDefinition(check=script))
        with pytest.raises(ValueError, match="Scripts are disabled"):
            it.agent._registry.add_service(NodeService(id="sent", service="sent", connect=connect), [])
        assert it.agent.state.service("sent") is None

    run(scenario)


def test_a_sidecar_that_no_longer_names_its_port_gets_one_of_the_range():
    async def scenario(it):
        await reload(it, service("db"))
        for connect in (ServiceConnect(sidecar_service=ServiceDefinition(port=20001)), ASKING):
            it.agent._registry.add_service(NodeService(id="sent", service="sent", connect=connect), [])
        assert ports(it) == {"db": 21000, "sent": 21001}

    run(scenario, configured(services=[service("db", port=20000)]))


def test_a_sidecar_takes_the_tags_of_its_service_but_not_their_override():
    async def scenario(it):
        sidecars = [it.agent.state.service(name + SUFFIX) for name in ("db", "web")]
        assert [(each.tags, each.enable_tag_override) for each in sidecars] == [(("v1",), False), (None, True)]

    overridden = service("db") | {"tags": ["v1"], "enable_tag_override": True}
    run(scenario, configured(services=[overridden, service("web", enable_tag_override=True)]))
