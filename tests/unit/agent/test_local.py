"""The agent's own services and checks against the catalog, and the driver that brings them in line."""

import asyncio
import random

import pytest

from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.agent.services import antientropy
from pyconsul_agent.agent.services.antientropy import AntiEntropy, scale_factor
from pyconsul_agent.agent.services.local import LocalState, NodeInfo
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.catalog import Node, NodeService, NodeServiceList
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.methods import Empty
from pyconsul_agent.structs.requests import (
    DeregisterRequest,
    IndexedHealthChecks,
    IndexedNodeServiceList,
    RegisterRequest,
)
from tests.support.loops import run_sim
from tests.unit.interfaces.http.bench import SilentLog

INFO = NodeInfo("n1", "id-1", "10.0.0.1", "dc1", {"lan": "10.0.0.1"}, {"a": "b"})
NODE = Node(id="id-1", node="n1", address="10.0.0.1", tagged_addresses={"lan": "10.0.0.1"}, meta={"a": "b"})
WEB = NodeService(id="web1", service="web", tags=("t",), port=80)
CHECK = HealthCheck(node="n1", check_id="c", name="c", status="passing", service_id="web1")


def make(**options):
    changes = []
    state = LocalState(INFO, on_change=lambda: changes.append(1), **options)
    return state, changes


def perform(state):
    writes = state.plan()
    for write in writes:
        state.mark_synced(write)
    return writes


def test_new_service_and_check_are_synced_once():
    state, changes = make()
    state.add_service(WEB)
    state.add_check(CHECK)
    assert len(changes) == 2
    writes = perform(state)
    assert [write.services for write in writes] == [(), ("web1",)]
    assert writes[1].checks == ("c",)
    assert writes[1].request.check.service_name == "web"
    assert state.plan() == []


def test_identical_registration_resyncs_only_on_new_token_or_denial():
    state, _ = make()

    def register(token=""):
        state.add_service(WEB, token)
        state.add_check(CHECK, token)
        return [(write.services, write.checks) for write in state.plan()]

    register()
    perform(state)
    assert register() == []
    assert register("other") == [(("web1",), ("c",))]
    state.accept_denial(*state.plan())
    assert register("other") == [(("web1",), ("c",))]


def test_simultaneous_service_changes_are_batched():
    async def scenario(world, state, sync, servers):
        await asyncio.sleep(1)
        call = servers.call

        async def slow(method, request):
            await asyncio.sleep(0.5)
            return await call(method, request)

        servers.call = slow
        for number in range(20):
            state.add_service(replace(WEB, id=f"web{number}"))
        await asyncio.sleep(0.6)
        assert len(servers.services) == 20

    drive(scenario)


def test_check_requires_service_and_inherits_name_and_tags():
    state, _ = make()
    with pytest.raises(ValueError, match="refers to non-existent service"):
        state.add_check(CHECK)
    state.add_service(WEB)
    state.add_check(CHECK)
    check = state.check("c")
    assert (check.service_name, check.service_tags) == ("web", ("t",))


def test_checks_with_different_token_sync_separately():
    state, _ = make(tokens=OwnTokens({"default": "user", "agent": "agent"}))
    state.add_service(WEB, "one")
    state.add_check(CHECK, "two")
    node, service, check = state.plan()
    assert (node.request.token, service.request.token, check.request.token) == ("agent", "one", "two")
    assert service.request.check is None
    assert check.request.service.id == "web1"


def test_removed_service_and_checks_are_tracked_until_confirmed():
    state, _ = make(tokens=OwnTokens({"default": "user", "agent": "agent"}))
    state.add_service(WEB)
    state.add_check(CHECK)
    perform(state)
    assert state.remove_service("web1")
    assert not state.remove_service("web1")
    assert state.service("web1") is None
    assert state.check("c") is None
    (write,) = state.plan()
    assert write.is_deregistration
    assert (write.request.service_id, write.request.token) == ("web1", "agent")
    state.mark_synced(write)
    assert state.plan() == []
    assert state.services == {} == state.checks


def test_change_during_write_stays_out_of_sync():
    state, _ = make()
    state.add_service(WEB)
    writes = state.plan()
    state.add_service(replace(WEB, port=81))
    for write in writes:
        state.mark_synced(write)
    (retry,) = state.plan()
    assert retry.request.service.port == 81


def test_catalog_only_services_and_checks_are_removed_except_builtins():
    state, _ = make()
    foreign = NodeService(id="x", service="x")
    state.compare(
        NODE,
        [foreign, NodeService(id="consul", service="consul")],
        [HealthCheck(node="n1", check_id="old"), HealthCheck(node="n1", check_id="serfHealth")],
    )
    assert [(w.request.service_id, w.request.check_id) for w in state.plan()] == [("x", ""), ("", "old")]


@pytest.mark.parametrize(
    ("theirs", "in_sync"),
    [
        (replace(WEB, create_index=5, modify_index=9), True),
        (replace(WEB, meta={}), True),
        (replace(WEB, tags=("t", "u")), False),
        (replace(WEB, port=81), False),
    ],
)
def test_service_comparison_detects_differences(theirs, in_sync):
    state, _ = make()
    state.add_service(WEB)
    state.compare(NODE, [theirs], [])
    assert (state.plan() == []) is in_sync


def test_tag_override_keeps_catalog_tags():
    state, _ = make()
    state.add_service(replace(WEB, enable_tag_override=True))
    state.compare(NODE, [replace(WEB, enable_tag_override=True, tags=("theirs",))], [])
    assert state.service("web1").tags == ("theirs",)
    assert state.plan() == []


@pytest.mark.parametrize("tags", [WEB.tags, ("new",)])
def test_reload_syncs_tags_only_when_changed(tags):
    state, _ = make()
    local_service = replace(WEB, enable_tag_override=True)
    state.add_service(local_service)
    catalog_service = replace(local_service, tags=("theirs",))
    state.compare(NODE, [catalog_service], [])
    entries = state.entries()
    state.services.clear()
    state.add_service(replace(local_service, tags=tags))
    state.carry_over(*entries)
    assert state.must_compare is (tags == WEB.tags)
    state.compare(NODE, [catalog_service], [])
    assert state.service("web1").tags == (("theirs",) if tags == WEB.tags else tags)


@pytest.mark.parametrize("change", [{"meta": {}}, {"tagged_addresses": {}}, {"id": "other"}])
def test_changed_node_is_synced(change):
    state, _ = make()
    state.compare(replace(NODE, **change), [], [])
    (write,) = state.plan()
    assert write.node
    assert not write.request.skip_node_update


def test_address_only_difference_is_ignored():
    state, _ = make()
    state.compare(replace(NODE, address="1.2.3.4"), [], [])
    assert state.plan() == []


def test_denied_write_waits_for_next_full_sync():
    state, _ = make()
    state.add_service(WEB)
    for write in state.plan():
        state.accept_denial(write)
    assert state.plan() == []
    state.compare(NODE, [], [])
    assert [write.services for write in state.plan()] == [("web1",)]


def test_check_status_syncs_immediately_but_output_is_deferred():
    state, changes = make()
    state.add_check(replace(CHECK, service_id=""))
    perform(state)
    changes.clear()
    assert not state.update_check("c", "passing", "", 1.0, defer_output=True)
    assert state.update_check("c", "passing", "new", 1.0, defer_output=True)
    assert not state.update_check("c", "passing", "newer", 1.0, defer_output=True)
    assert changes == []
    assert state.plan() == []
    state.end_deferral("c")
    assert changes == [1]
    assert state.plan()[0].request.check.output == "newer"
    assert not state.update_check("c", "warning", "w", 1.0, defer_output=True)
    assert len(changes) == 2


def test_check_output_can_be_discarded():
    state, _ = make(discard_output=True)
    state.add_check(replace(CHECK, service_id="", output="secret"))
    state.update_check("c", "critical", "more", 1.0, defer_output=False)
    assert state.check("c").output == ""


def test_critical_time_starts_at_first_consecutive_failure():
    state, _ = make()
    state.add_service(WEB)
    state.add_check(CHECK)
    state.update_check("c", "critical", "", 10.0, defer_output=False)
    state.update_check("c", "critical", "again", 50.0, defer_output=False)
    assert state.critical_too_long({"c": 60.0}, 70.0) == []
    assert state.critical_too_long({"c": 60.0}, 70.1) == ["web1"]
    state.update_check("c", "passing", "", 80.0, defer_output=False)
    assert state.critical_too_long({"c": 60.0}, 1000.0) == []


def test_check_watchers_are_notified_until_unsubscribed():
    state, _ = make()
    notifications = []
    state.watch(notifications.append)
    state.add_service(WEB)
    state.add_check(CHECK)
    state.unwatch(notifications.append)
    state.remove_service("web1")
    assert notifications == ["web1", "web1"]


# --- the driver -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("members", "factor"), [(1, 1), (128, 1), (129, 2), (256, 2), (512, 3), (8192, 7)])
def test_sync_interval_scales_with_cluster_size(members, factor):
    assert scale_factor(members) == factor


class Servers:
    """A catalog that keeps what it is told. `failures` are raised first."""

    def __init__(self):
        self.writes = []
        self.reads = 0
        self.failures = []
        self.node = None
        self.services = {}
        self.checks = {}

    async def call(self, method, request):
        if self.failures:
            raise self.failures.pop(0)
        if method.name == "Catalog.NodeServiceList":
            self.reads += 1
            service_list = NodeServiceList(node=self.node, services=tuple(self.services.values()) or None)
            return IndexedNodeServiceList(node_services=service_list)
        if method.name == "Health.NodeChecks":
            return IndexedHealthChecks(health_checks=tuple(self.checks.values()) or None)
        self.writes.append(request)
        if isinstance(request, RegisterRequest):
            if not request.skip_node_update:
                self.node = Node(id=request.id, node=request.node, address=request.address,
                                 tagged_addresses=request.tagged_addresses, meta=request.node_meta)  # fmt: skip
            if request.service:
                self.services[request.service.id] = request.service
            for check in (*((request.check,) if request.check else ()), *(request.checks or ())):
                self.checks[check.check_id] = check
        elif isinstance(request, DeregisterRequest):
            self.services.pop(request.service_id, None)
            self.checks.pop(request.check_id, None)
        return Empty()


def drive(scenario, **options):
    async def whole(world):
        servers, log = Servers(), SilentLog()
        state = LocalState(INFO, on_change=lambda: sync.changed())
        sync = AntiEntropy(state, servers, log, random.Random(1), cluster_size=lambda: 3)
        task = asyncio.create_task(sync.run())
        try:
            return await scenario(world, state, sync, servers)
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    return run_sim(1, whole, **options)


def test_initial_sync_and_changes_are_immediate():
    async def scenario(world, state, sync, servers):
        await asyncio.sleep(0.1)
        assert servers.node is not None
        state.add_service(WEB)
        await asyncio.sleep(0.1)
        assert list(servers.services) == ["web1"]
        assert servers.writes[-1].skip_node_update
        state.remove_service("web1")
        await asyncio.sleep(0.1)
        assert servers.services == {}
        assert servers.reads == 1

    drive(scenario)


def test_rejected_service_does_not_block_others():
    async def scenario(world, state, sync, servers):
        call = servers.call

        async def judging(method, request):
            if getattr(request, "service", None) and request.service.id == "bad":
                raise RPCError("Invalid service address")
            return await call(method, request)

        servers.call = judging
        state.add_service(replace(WEB, id="bad"))
        for number in range(3 * antientropy.CONCURRENT_WRITES_MAX):
            state.add_service(replace(WEB, id=f"web{number}"))
        state.add_check(CHECK)
        await asyncio.sleep(1)
        assert len(servers.services) == 3 * antientropy.CONCURRENT_WRITES_MAX
        state.add_check(replace(CHECK, status="critical"))
        await asyncio.sleep(1)
        assert servers.checks["c"].status == "critical"

    drive(scenario)


def test_external_change_is_reverted_within_two_minutes():
    async def scenario(world, state, sync, servers):
        state.add_service(WEB)
        await asyncio.sleep(1)
        servers.services["web1"] = replace(WEB, port=1)
        servers.services["x"] = NodeService(id="x", service="x")
        await asyncio.sleep(2 * antientropy.INTERVAL_S + 1)
        assert {service.port for service in servers.services.values()} == {80}
        assert list(servers.services) == ["web1"]

    drive(scenario)


def test_tags_changed_in_catalog_survive_sync_with_tag_override():
    """Whatever is written of the service meanwhile, until its definition has other tags."""
    local_service = replace(WEB, enable_tag_override=True)
    check = HealthCheck(check_id="c", name="c", status="passing", service_id="web1")

    async def scenario(world, state, sync, servers):
        def tags():
            return servers.services["web1"].tags

        await asyncio.sleep(1)
        state.add_service(local_service)
        state.add_check(check)
        await asyncio.sleep(1)
        servers.services["web1"] = replace(local_service, tags=("theirs",))
        state.update_check("c", "critical", "", 0.0, defer_output=False)
        await asyncio.sleep(1)
        assert (servers.checks["c"].status, tags()) == ("critical", ("theirs",))
        state.add_service(local_service)
        await asyncio.sleep(1)
        assert tags() == state.service("web1").tags == ("theirs",), "registered again as before"
        state.add_service(replace(local_service, port=81))
        await asyncio.sleep(1)
        assert (servers.services["web1"].port, tags()) == (81, ("theirs",))
        state.add_service(replace(local_service, tags=("new",)))
        await asyncio.sleep(1)
        assert tags() == ("new",)
        servers.services["web1"] = replace(local_service, tags=("theirs again",))
        await asyncio.sleep(2 * antientropy.INTERVAL_S + 1)
        assert tags() == state.service("web1").tags == ("theirs again",)

    drive(scenario)


def test_rejected_check_resyncs_removed_service():
    check = HealthCheck(check_id="c", name="c", status="passing", service_id="web1")

    async def scenario(world, state, sync, servers):
        state.add_service(replace(WEB, enable_tag_override=True))
        state.add_check(check)
        await asyncio.sleep(1)
        del servers.services["web1"]
        servers.failures = [RPCError("Missing service registration")]
        state.update_check("c", "critical", "", 0.0, defer_output=False)
        await asyncio.sleep(antientropy.SERVER_UP_STAGGER_S + 1)
        assert list(servers.services) == ["web1"]

    drive(scenario)


def test_failed_full_sync_is_retried_within_30s():
    async def scenario(world, state, sync, servers):
        servers.failures = [RPCError("No cluster leader")]
        await asyncio.sleep(1)
        assert servers.node is None
        await asyncio.sleep(2 * antientropy.RETRY_S)
        assert servers.node is not None

    drive(scenario)


def test_new_server_triggers_sync():
    async def scenario(world, state, sync, servers):
        await asyncio.sleep(1)
        sync.on_server_joined()
        await asyncio.sleep(antientropy.SERVER_UP_STAGGER_S + 0.1)
        assert servers.reads == 2

    drive(scenario)


def test_full_sync_is_repeated_if_it_overlaps_restore():
    async def scenario(world, state, sync, servers):
        call = servers.call

        async def call_before_restore(method, request):
            reply = await call(method, request)
            servers.call = call
            sync.on_restored()
            return reply

        servers.call = call_before_restore
        await asyncio.sleep(0.001)
        assert (servers.reads, sync.has_compared_catalog) == (1, False)
        await asyncio.sleep(antientropy.SERVER_UP_STAGGER_S + 0.1)
        assert (servers.reads, sync.has_compared_catalog) == (2, True)

    drive(scenario)


def test_change_does_not_wait_for_new_server_sync():
    async def scenario(world, state, sync, servers):
        await asyncio.sleep(1)
        for _ in range(5):
            sync.on_server_joined()
            await asyncio.sleep(0.01)
            state.add_service(WEB)
            await asyncio.sleep(0.01)
            assert list(servers.services) == ["web1"]
            state.remove_service("web1")
            await asyncio.sleep(0.01)
            assert servers.services == {}

    drive(scenario)


def test_failed_change_is_retried_soon():
    async def scenario(world, state, sync, servers):
        await asyncio.sleep(1)
        servers.failures = [RPCError("No cluster leader")]
        state.add_service(WEB)
        await asyncio.sleep(0.1)
        assert servers.services == {}
        await asyncio.sleep(antientropy.RETRY_S)
        assert list(servers.services) == ["web1"]

    drive(scenario)


def delay(servers, seconds):
    """Let every further call take so long."""

    async def call(method, request):
        await asyncio.sleep(seconds)
        return await Servers.call(servers, method, request)

    servers.call = call


async def waited_s(sync):
    loop = asyncio.get_running_loop()
    start = loop.time()
    await sync.wait_synced()
    return round(loop.time() - start, 2)


def test_change_during_sync_waits_for_next_sync():
    async def scenario(world, state, sync, servers):
        await asyncio.sleep(1)
        delay(servers, 0.2)
        state.add_service(WEB)
        await asyncio.sleep(0.1)
        state.add_service(NodeService(id="other", service="other"))
        assert await waited_s(sync) == 0.3
        assert list(servers.services) == ["web1", "other"]
        assert await waited_s(sync) == 0

    drive(scenario)


def test_failed_sync_releases_waiters():
    async def scenario(world, state, sync, servers):
        await asyncio.sleep(1)
        servers.failures = [RPCError("No known Consul servers")]
        state.add_service(WEB)
        assert await waited_s(sync) == 0
        assert servers.services == {}

    drive(scenario)


def test_sync_wait_is_skipped_after_timeout_until_servers_recover():
    async def scenario(world, state, sync, servers):
        await asyncio.sleep(1)
        delay(servers, 7)
        state.add_service(WEB)
        assert await waited_s(sync) == antientropy.SYNC_WAIT_MAX_S
        state.add_check(CHECK)
        assert await waited_s(sync) == 0
        delay(servers, 0.2)
        await asyncio.sleep(10)
        state.remove_service("web1")
        assert await waited_s(sync) == 0.2

    drive(scenario)


def test_changes_made_while_sync_is_paused_are_written_together():
    async def scenario(world, state, sync, servers):
        await asyncio.sleep(1)
        count = len(servers.writes)
        sync.pause()
        state.add_service(WEB)
        state.add_check(CHECK)
        await asyncio.sleep(1)
        assert len(servers.writes) == count
        sync.resume()
        await asyncio.sleep(1)
        assert len(servers.writes) == count + 1

    drive(scenario)


def test_denied_write_is_retried_once_without_blocking_others():
    async def scenario(world, state, sync, servers):
        async def deny_web(method, request):
            if isinstance(request, RegisterRequest) and request.service == WEB:
                denied_requests.append(request)
                raise RPCError("Permission denied")
            return await call(method, request)

        denied_requests, call, servers.call = [], servers.call, deny_web
        await asyncio.sleep(1)
        sync.pause()
        state.add_service(WEB)
        state.add_service(NodeService(id="other", service="other"))
        sync.resume()
        await asyncio.sleep(30)
        assert (list(servers.services), len(denied_requests), servers.reads) == (["other"], 2, 2)
        state.add_service(WEB)
        await asyncio.sleep(10)
        assert (len(denied_requests), servers.reads) == (3, 2), "a known refusal starts no further full sync"

    drive(scenario)


def test_denial_of_the_old_token_does_not_hold_back_the_new_one():
    state, _ = make()
    state.compare(NODE, [], [])
    state.add_service(WEB, "old")
    (write,) = state.plan()
    state.add_service(replace(WEB), "new")
    state.accept_denial(write)
    assert [write.request.token for write in state.plan()] == ["new"]
