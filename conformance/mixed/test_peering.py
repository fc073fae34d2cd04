"""Cluster peering where our agents and those of Consul 1.16.4 share a cluster, or its state."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from conformance.mixed.peered import (
    await_import,
    await_state,
    establish,
    export,
    founder,
    member,
    ok,
    peer,
    register,
    resolve_name,
)
from tests.support.processes import OURS
from tests.support.waiting import wait_for, wait_for_value

pytestmark = pytest.mark.long
KINDS = ("ours", "consul")
OTHER = {"ours": "consul", "consul": "ours"}


@pytest.fixture
def programs(real_116):
    return {"ours": OURS, "consul": real_116}


def await_equal(one, other, path):
    wait_for(lambda: one.get(path) == other.get(path), what=f"the same {path} at both servers")


def hand_over(leader, follower):
    servers = leader.get("/v1/operator/raft/configuration")["Servers"]
    [identity] = [server["ID"] for server in servers if server["Node"] == follower.name]
    ok(leader, "POST", f"/v1/operator/raft/transfer-leader?id={identity}")
    wait_for_value(lambda: leader.get("/v1/status/leader"), f"{follower.ip}:8300", "the new leader")


@pytest.mark.parametrize("kind", KINDS)
def test_peerings_work_under_consul_and_pyconsul_leaders(kind, start, net, programs):
    """The mixed cluster accepts, and dials, a cluster of each kind. Its follower gets the requests and the dialers."""
    leader = founder(start, programs[kind], "first", f"{net}.1")
    follower = member(start, programs[OTHER[kind]], "second", f"{net}.2", leader, "-server")
    peer_servers = {
        implementation: founder(start, programs[implementation], implementation, f"{net}.{host}")
        for host, implementation in enumerate(KINDS, 11)
    }
    wait_for_value(lambda: len(leader.get("/v1/operator/autopilot/state")["Voters"]), 2, "two voters")
    peers = {
        f"{direction}-{implementation}": peer_servers[implementation]
        for direction in ("from", "to")
        for implementation in KINDS
    }
    export(leader, "db", *peers)
    for implementation, server in peer_servers.items():
        export(server, "api", f"from-{implementation}", f"to-{implementation}")
        peer(follower, server, f"from-{implementation}", f"{follower.ip}:8503", f"{leader.ip}:8503")
        peer(server, follower, f"to-{implementation}")

    for turn in (1, 2, 3):
        if turn > 1:
            hand_over(leader, follower)
            leader, follower = follower, leader
        register(leader, "db", f"192.0.2.{turn}")
        for name, server in peers.items():
            register(server, "api", f"198.51.100.{turn}")
            await_import(server, "db", name, f"192.0.2.{turn}")
            await_import(follower, "api", name, f"198.51.100.{turn}")
            await_state(follower, name, "ACTIVE")
            await_equal(leader, follower, f"/v1/health/service/api?peer={name}&stale")

    for name, server in peers.items():
        ok(follower, "DELETE", f"/v1/peering/{name}")
        await_state(server, name, "TERMINATED")
    wait_for_value(lambda: follower.get("/v1/peerings"), [], "the deletions")
    for agent in (leader, follower, peer_servers["ours"]):
        agent.assert_clean()


@pytest.mark.parametrize(("kind", "sets_port"), [("ours", False), ("consul", True), ("consul", False)])
def test_dialer_learns_server_addresses_in_mixed_cluster(kind, sets_port, start, net, programs):
    """Without `ports.grpc_tls` at our server, a leader of Consul names it only when the next server joins."""
    leader = founder(start, programs[kind], "first", f"{net}.1")
    dialer = founder(start, OURS, "dialer", f"{net}.11")
    export(leader, "db", "p")
    peer(leader, dialer, "p")
    flags = ["-hcl=ports { grpc_tls=8503 }"] if sets_port else []
    follower = member(start, programs[OTHER[kind]], "second", f"{net}.2", leader, "-server", *flags)
    wait_for_value(lambda: len(leader.get("/v1/operator/autopilot/state")["Voters"]), 2, "two voters")
    if kind == "consul" and not sets_port:
        member(start, programs[kind], "third", f"{net}.3", leader, "-server")
    wait_for(lambda: f"{follower.ip}:8503" in dialer.get("/v1/peering/p")["PeerServerAddresses"], what="its address")
    hand_over(leader, follower)
    register(follower, "db", "192.0.2.1")
    await_import(dialer, "db", "p", "192.0.2.1")
    dialer.assert_clean()


@pytest.mark.parametrize("kind", KINDS)
def test_peering_works_with_mixed_consul_and_pyconsul_client_and_server(kind, start, net, programs):
    server = founder(start, programs[OTHER[kind]], "server", f"{net}.1")
    client = member(start, programs[kind], "client", f"{net}.2", server)
    peer_server = founder(start, OURS, "far", f"{net}.11")

    def run(*words):
        code, output = client.command(programs[kind], *words)
        assert code == 0, output
        return output

    register(peer_server, "db", "192.0.2.1")
    register(server, "db", "198.51.100.1")
    export(peer_server, "db", "in", "out")
    token = run("peering", "generate-token", "-name=in").split()[0]
    establish(peer_server, "in", token)
    token = ok(peer_server, "POST", "/v1/peering/token", {"PeerName": "out"})["PeeringToken"]
    establish_output = run("peering", "establish", "-name=out", f"-peering-token={token}")
    assert "Successfully established" in establish_output
    run("services", "export", "-name=db", "-consumer-peers=out")
    await_import(peer_server, "db", "out", "198.51.100.1")
    for name in ("in", "out"):
        await_import(client, "db", name, "192.0.2.1")
    assert [line.split()[:4] for line in run("peering", "list").splitlines()[1:3]] == [
        ["in", "ACTIVE", "1", "0"],
        ["out", "ACTIVE", "1", "1"],
    ]
    assert "State:        ACTIVE" in run("peering", "read", "-name=out")
    assert run("peering", "exported-services", "-name=out").split() == ["db"]
    assert resolve_name(client, "db.service.out.peer.consul.") == ["192.0.2.1"]
    assert resolve_name(client, "db-host.node.out.peer.consul.") == ["192.0.2.1"]
    assert resolve_name(client, "db.service.consul.") == ["198.51.100.1"]

    # `near` keeps a client agent from streaming.
    for host, (option, backend) in enumerate((("", "streaming"), ("&near=_agent", "blocking-query")), 2):
        path = f"/v1/health/service/db?peer=out{option}"
        index = client.request("GET", f"{path}&index=1").index
        with ThreadPoolExecutor() as pool:
            future = pool.submit(client.request, "GET", f"{path}&index={index}&wait=60s")
            register(peer_server, "db", f"192.0.2.{host}")
            response = future.result()
        assert [row["Node"]["Address"] for row in response.body] == [f"192.0.2.{host}"]
        assert kind == "ours" or response.headers["x-consul-query-backend"] == backend

    cached_path = "/v1/health/service/db?peer=out&cached"
    wait_for(lambda: client.get(cached_path), what="the cached instance")
    run("peering", "delete", "-name=out")
    wait_for_value(lambda: client.get(cached_path), [], "the end of the cached instance")
    wait_for_value(lambda: client.request("GET", "/v1/peering/out").status, 404, "the deletion")
    for agent in (server, client, peer_server):
        agent.assert_clean()


def test_peerings_resume_from_consul_snapshot(start, net, real_116):
    """It replaces Consul at the same address, as acceptor and as dialer."""
    old, peer_server = founder(start, real_116, "old", f"{net}.1"), founder(start, real_116, "far", f"{net}.11")
    for server, service in ((old, "db"), (peer_server, "api")):
        register(server, service, "192.0.2.1")
        export(server, service, "in", "out")
    peer(old, peer_server, "in")
    peer(peer_server, old, "out")
    for name in ("in", "out"):
        await_import(old, "api", name, "192.0.2.1")
        await_import(peer_server, "db", name, "192.0.2.1")
    paths = [f"/v1/health/service/api?peer={name}" for name in ("in", "out")]
    rows, archive = [old.get(path) for path in paths], old.call("GET", "/v1/snapshot").body
    old.kill()
    peer_server.kill()

    new = founder(start, OURS, "new", old.ip)
    ok(new, "PUT", "/v1/snapshot", archive)
    assert [new.get(path) for path in paths] == rows
    assert "not applied" not in new.out + str(new.get("/v1/status/diagnosis"))
    peer_server.start().wait_leader()
    register(new, "db", "192.0.2.2")
    register(peer_server, "api", "192.0.2.3")
    for name in ("in", "out"):
        await_import(peer_server, "db", name, "192.0.2.2")
        await_import(new, "api", name, "192.0.2.3")
        await_state(new, name, "ACTIVE")
    new.assert_clean()
