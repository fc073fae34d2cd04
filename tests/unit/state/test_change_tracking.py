"""Watches and feeds that look at a part of the catalog miss nothing that reading it whole would show."""

import random
from functools import partial

import pytest

from pyconsul_agent.acl.authorizer import MANAGE_ALL
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.grpc import feeds
from pyconsul_agent.server.grpc.feeds import Feed, Reader
from pyconsul_agent.server.service_gauges import ServiceGauges
from pyconsul_agent.state import catalog, health, registration
from pyconsul_agent.state.changed_nodes import CHANGES_MAX, ChangedNodes
from pyconsul_agent.state.failing_instances import failing_instances
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import slices
from pyconsul_agent.structs.catalog import ConnectProxyConfig, GatewayService, NodeService, ServiceName
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import RegisterRequest
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, run_steps
from pyconsul_agent.structs.subscribe import Topic

STEPS = 400
MAPPING = GatewayService(
    gateway=ServiceName(name="gate"), service=ServiceName(name="web"), gateway_kind="terminating-gateway"
)


def change(store, index, draw):
    """Instances come, go and are renamed, checks move between them, a gateway comes and goes."""
    node, instance, check = f"n{draw.randrange(8)}", draw.choice("ab"), draw.choice("xy")
    (name,) = draw.choices(["web", "db", "Web", "gate"], [40, 8, 1, 4])
    service = NodeService(id=instance, service=name, port=draw.randrange(2))
    if draw.random() < 0.5:
        proxy = ConnectProxyConfig(destination_service_name=name)
        service = NodeService(kind="connect-proxy", id=instance, service=f"{name}-proxy", proxy=proxy)
    status = draw.choice(["passing", "critical"])
    row = HealthCheck(node=node, check_id=check, status=status, service_id=draw.choice([instance, ""]))
    with store.begin(index) as txn:
        if index % 100 == 80:
            txn.put(txn.tables.gateway_services, b"gate\0web", MAPPING)
        elif index % 100 == 99:
            txn.delete(txn.tables.gateway_services, b"gate\0web")
        elif draw.random() < 0.2:
            registration.deregister(txn, node, draw.choice([instance, ""]), draw.choice([check, ""]))
        else:
            address = f"192.0.2.{draw.randrange(2)}"
            registration.register(txn, RegisterRequest(node=node, address=address, service=service, check=row))


@pytest.mark.parametrize(
    "read",
    [
        partial(catalog.instances, name="web", connect=True),
        partial(health.service_checks, name="web"),
        partial(health.checks_in_state, state="critical"),
    ],
)
def test_secondary_index_watch_wakes_on_row_change(read):
    store, draw, woken = Store(), random.Random(1), []
    for index in range(1, STEPS):
        _, before = slices.run_steps(read(store, watch := WatchSet()))
        token = store.watchers.register(watch, partial(woken.append, index))
        change(store, index, draw)
        store.watchers.unregister(token)
        assert index in woken or slices.run_steps(read(store, WatchSet()))[1] == before
    assert STEPS * 0.2 < len(woken) < STEPS * 0.8


class FullReadFeed(Feed):
    def _reread_changed_nodes(self):
        return None


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("topic", [Topic.SERVICE_HEALTH, Topic.SERVICE_HEALTH_CONNECT])
async def test_incremental_feed_matches_full_read(topic, seed):
    store, draw = Store(), random.Random(seed)
    feed, full_feed = (kind(store, topic, "web", MANAGE_ALL, lambda: 1 << 20) for kind in (Feed, FullReadFeed))
    reader, whole_reader = Reader(feed), Reader(full_feed)
    for index in range(1, STEPS):
        change(store, index, draw)
        if draw.random() < 0.7:
            feed.refresh()
            full_feed.refresh()
            assert reader.take() == whole_reader.take()
            assert slices.run_steps(feed.snapshot()) == slices.run_steps(full_feed.snapshot())
    assert feed.end > STEPS / 4
    feed.close()
    full_feed.close()
    assert not store.watchers


async def test_large_snapshot_is_sliced_at_one_index(monkeypatch):
    def register(index, port):
        with store.begin(index) as txn:
            for number in range(slices.LARGE_ROW_COUNT + 1):
                service = NodeService(id=f"w{number}", service="web", port=port)
                registration.register(txn, RegisterRequest(node="n", address="10.0.0.1", service=service))

    store, encoded = Store(), []
    monkeypatch.setattr(feeds, "encode_registered", lambda row: encoded.append(row) or b"%d" % row.service.port)
    register(1, 80)
    feed = Feed(store, Topic.SERVICE_HEALTH, "web", MANAGE_ALL, lambda: 1 << 20)
    steps = feed.snapshot()
    next(steps), next(steps)
    assert len(encoded) == slices.SLICE_ROWS
    register(2, 81)
    feed.refresh()
    assert slices.run_steps(steps) == (1, [b"\x08\x0180"] * (slices.LARGE_ROW_COUNT + 1))
    feed.close()


def test_changed_nodes_are_unknown_past_retention():
    tracker = ChangedNodes()
    tracker.record_commit(("nodes", b"%d" % number) for number in range(CHANGES_MAX))
    tracker.record_commit([("services", b"a\0web"), ("checks", b"a\0up"), ("kvs", b"b")])
    assert tracker.since(CHANGES_MAX, count_max=1) == [b"a"]
    assert tracker.since(0, count_max=2 * CHANGES_MAX) is None


def test_service_gauges_match_a_full_count_after_each_change():
    store = Store()
    draw = random.Random(1)
    gauges = ServiceGauges(lambda: store)
    for index in range(1, STEPS):
        if index < 30 or index % 50 == 0:
            change(store, index, draw)
        else:
            check = draw.choice(store.tables.checks.scan())
            check = replace(check, status=draw.choice(["passing", "warning", "critical"]))
            with store.begin(index) as txn:
                registration.register(txn, RegisterRequest(node=check.node, skip_node_update=True, check=check))
        expected = run_steps(ServiceGauges(lambda: store).read())
        assert run_steps(gauges.read())[: len(expected)] == expected


def test_many_failing_instances_are_found_in_slices_as_of_the_first():
    store = Store()
    count = LARGE_ROW_COUNT + 1
    with store.begin(1) as txn:
        for number in range(count):
            service = NodeService(id=f"web{number}", service="web")
            check = HealthCheck(node="n", check_id=f"c{number}", service_id=service.id, status="critical")
            registration.register(txn, RegisterRequest(node="n", address="10.0.0.1", service=service, check=check))
    steps = failing_instances(store)
    next(steps)
    with store.begin(2) as txn:
        registration.register(txn, RegisterRequest(node="m", address="10.0.0.2", service=NodeService(service="web")))
    instances = run_steps(steps)
    assert len(instances) == count
    assert {(instance.state, instance.instance_count) for instance in instances} == {("critical", count)}
