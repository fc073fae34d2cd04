"""Rules of the state that came after Consul 1.10. Inputs are derived from Consul's structs; none was recorded."""

import pytest

from pyconsul_agent.state import catalog
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.slices import run_steps
from tests.unit.state.versioned_support import FEATURES, NATIVE, Follower, stream


def test_snapshot_has_no_newer_records_without_system_metadata():
    state = Follower()
    state.register("web", **NATIVE)
    state.entry("service-defaults", "db")
    state.entry("terminating-gateway", "gate", Services=[{"Name": "a"}])
    assert state.tagged("web") == {}
    state.deregister("web")
    assert state.records(*range(31, 44)) == []
    assert state.store.tables.index.keys(b"node") == [b"nodes"]


def test_service_index_is_restored_despite_case_difference():
    instance = {"Node": "n", "Service": {"ID": "a", "Service": "web"}}
    state = Follower(snapshot=stream((0, instance), (16, {"Key": "peer.~:service.Web", "Value": 40})))
    assert run_steps(catalog.instances(state.store, WatchSet(), "web"))[0] == 40


def test_proxies_and_native_services_get_service_virtual_ip():
    state = Follower(*FEATURES)
    state.register("plain")
    state.register("proxy", Kind="connect-proxy", Port=21000, Proxy={"DestinationServiceName": "Web"})
    state.register("db", **NATIVE, TaggedAddresses={"lan": {"Address": "10.0.0.1"}})
    assert state.ips("plain", "proxy", "web", "db") == ["", "", "240.0.0.1", "240.0.0.2"]
    assert state.tagged("proxy") == {"consul-virtual": ("240.0.0.1", 21000)}
    assert state.tagged("db") == {"consul-virtual": ("240.0.0.2", 80), "lan": ("10.0.0.1", 0)}
    assert state.records(33) == [{b"IP": bytes.fromhex("00000000000000000000ffff00000002"), b"IsCounter": True}]


def test_only_last_released_virtual_ip_is_reused():
    state = Follower(*FEATURES)
    for name in "abc":
        state.register(name, **NATIVE)
    for name in "ab":
        state.deregister(name)
    for name in "de":
        state.register(name, **NATIVE)
    assert state.ips(*"abcde") == ["", "", "240.0.0.3", "240.0.0.2", "240.0.0.4"]


@pytest.mark.parametrize("kind", ["service-defaults", "service-resolver", "service-intentions"])
def test_config_entry_assigns_and_holds_virtual_ip(kind):
    state = Follower(*FEATURES)
    state.entry("service-intentions", "*")
    state.entry(kind, "web")
    state.register("web")
    state.deregister("web")
    assert state.ips("web") == ["240.0.0.1"]
    state.entry(kind, "web", "delete")
    assert state.ips("web") == [""]


def test_name_with_star_gets_virtual_ip_from_defaults_but_not_intentions():
    state = Follower(*FEATURES)
    state.entry("service-intentions", "a*")
    state.entry("service-defaults", "b*")
    assert state.ips("a*", "b*") == ["", "240.0.0.1"]


def test_terminating_gateway_has_virtual_ips_of_its_services():
    state = Follower(*FEATURES)
    state.entry("terminating-gateway", "gate", Services=[{"Name": "a"}, {"Name": "b"}])
    state.entry("terminating-gateway", "other", Services=[{"Name": "b"}])
    state.register("gate", Kind="terminating-gateway")
    assert state.tagged("gate") == {"consul-virtual:a": ("240.0.0.1", 0), "consul-virtual:b": ("240.0.0.2", 0)}
    state.entry("terminating-gateway", "gate", Services=[{"Name": "c"}])
    assert state.tagged("gate") == {"consul-virtual:c": ("240.0.0.3", 0)}
    assert (state.ips("a", "b"), state.store.index("service.gate")) == (["240.0.0.1", "240.0.0.2"], state.index)


def test_gateway_releases_virtual_ip_only_without_instances():
    state = Follower(*FEATURES)
    state.entry("terminating-gateway", "gate", Services=[{"Name": "a"}, {"Name": "b"}])
    state.entry("terminating-gateway", "gate", Services=[{"Name": "b"}])
    state.register("gate", Kind="terminating-gateway")
    state.entry("terminating-gateway", "gate")
    assert state.ips("a", "b") == ["", "240.0.0.2"]


def test_manual_virtual_ip_belongs_to_one_service():
    state = Follower(*FEATURES)
    for name in "ab":
        state.register(name, **NATIVE)
    for name, ips in (("a", ["10.0.0.1", "10.0.0.2"]), ("b", ["10.0.0.2"]), ("absent", ["10.0.0.1"])):
        reply = state.apply(43, {"Service": {"ServiceName": {"Name": name}}, "ManualIPs": ips})
        assert reply.found is (name != "absent")
    assert [row[b"ManualIPs"] for row in state.records(32)] == [[b"10.0.0.1"], [b"10.0.0.2"]]


@pytest.mark.parametrize("name", [{"Name": "web"}, {"ServiceName": {"Name": "web"}, "Peer": ""}], ids=["1.11", "1.13"])
def test_allocation_resumes_from_snapshot_until_exhausted(name):
    counter = {"IP": bytes([15, 255, 255, 252]), "IsCounter": True}
    state = Follower(*FEATURES, snapshot=stream((32, {"Service": name, "IP": bytes([0, 0, 1, 2])}), (33, counter)))
    state.register("last", **NATIVE)
    assert "cannot allocate any more" in str(state.register("more", **NATIVE))
    assert state.ips("web", "last", "more") == ["240.0.1.2", "255.255.255.253", ""]


def test_service_index_is_restored_from_newer_key_name():
    indexes = (16, {"Key": "peer.~:service.web", "Value": 40}), (16, {"Key": "service.web", "Value": 7})
    state = Follower(snapshot=stream((0, {"Node": "n", "Service": {"ID": "web", "Service": "web"}}), *indexes))
    assert run_steps(catalog.instances(state.store, WatchSet(), "web"))[0] == 40
