"""Nomad jobs with a transparent proxy and with a mesh gateway, on an enrolled cluster."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from conformance.mesh.envoy_mesh import ENVOY_FLAGS
from conformance.stack.enrolled import EnrolledCluster
from conformance.stack.machines import Machine
from conformance.stack.recipes import complete_recipe
from conformance.stack.second_cluster import api, start_shop
from conformance.stack.walk import Walk, provide_programs, soon
from tests.support.processes import ROOT

pytestmark = pytest.mark.long

STAND_INS = Path(__file__).with_name("cni")
FAILED = "failed"


def fetch(machine: Machine, port: int) -> str:
    return machine.run(f"curl -fs -m 10 http://{machine.address}:{port}/ || printf {FAILED}")


def check_intentions(
    cluster: EnrolledCluster, source: dict[str, str], destination: str, call: Callable[[], str]
) -> None:
    """The call fails without an intention and with one that denies, and succeeds with one that allows."""

    def intend(action: str) -> None:
        entry = {"Kind": "service-intentions", "Name": destination, "Sources": [{**source, "Action": action}]}
        cluster.api("PUT /v1/config", entry)

    intend("deny")
    soon(lambda: call() == FAILED, "an intention stops the calls")
    intend("allow")
    soon(lambda: call() == destination, "an intention allows them again")
    cluster.api(f"DELETE /v1/config/service-intentions/{destination}")
    soon(lambda: call() == FAILED, "without an intention they fail")


def test_nomad_job_calls_virtual_ip_through_transparent_proxy(lan):
    plugins = provide_programs(lan)
    cluster = EnrolledCluster(lan)
    host, walk = cluster.client, Walk(cluster, f"{plugins}:{STAND_INS}")
    shutil.copy(ROOT / "examples" / "nomad" / "transparent.nomad.hcl", lan.folder)
    with complete_recipe("nomad", "A transparent proxy") as page:
        page.write("/etc/pyconsul.d/dns.hcl", host)
        page.run("systemctl restart", host)
        host.write("/etc/resolv.conf", f"nameserver {host.address}\n")
        walk.start_only_nomad()
        host.run("chmod a+x /run/nomad-client")  # the tasks do not run as root
        page.run("intention create", cluster.servers[0])
        page.run("job run", host)
        soon(lambda: fetch(host, 8081) == "back", "traffic through the job")
        assert page.run("curl", host) == "back"
    check_intentions(cluster, {"Name": "front"}, "back", lambda: fetch(host, 8081))
    assert "left out" not in host.log()
    cluster.until_status_passes()


def test_peer_reaches_nomad_job_through_mesh_gateway(lan):
    plugins = provide_programs(lan)
    office = EnrolledCluster(lan)
    server, host = office.servers[0], office.client
    shop, till = start_shop(office)
    token = office.api("POST /v1/peering/token", {"PeerName": "shop"})
    soon(lambda: api(shop, "POST /v1/peering/establish", {"PeerName": "office", **token}) is not None, "the peering")
    Walk(office, plugins).start_only_nomad()
    shutil.copy(ROOT / "examples" / "nomad" / "gateway.nomad.hcl", lan.folder)
    with complete_recipe("nomad", "A mesh gateway") as page:
        page.write("gateway-policy.hcl", server)
        page.run("binding-rule create", server)
        page.run("job run", host)
    upstream = f'destination_name = "stock", destination_peer = "office", local_bind_address = "{till.address}"'
    sidecar = f"sidecar_service {{ proxy {{ upstreams = [{{ {upstream}, local_bind_port = 9191 }}] }} }}"
    till.write("till.hcl", f'service {{\n  name = "till"\n  connect {{ {sidecar} }}\n}}\n')
    identity = api(shop, "PUT /v1/acl/token", {"ServiceIdentities": [{"ServiceName": "till"}]})
    till.write("till.token", identity["SecretID"])
    soon(lambda: till.run("pyconsul services register -token-file till.token till.hcl"), "till is registered")
    envoy = (
        "pyconsul",
        "connect",
        "envoy",
        "-sidecar-for=till",
        "-grpc-addr=127.0.0.1:8502",
        "--",
        *ENVOY_FLAGS,
    )
    till.start("envoy", *envoy, token="till.token")
    soon(lambda: fetch(till, 9191) == "stock", "traffic through the gateway")
    (instance,) = api(shop, "GET /v1/health/connect/stock?peer=office")
    assert (instance["Service"]["Address"], instance["Service"]["Port"]) == (host.address, 8443)
    check_intentions(office, {"Name": "till", "Peer": "shop"}, "stock", lambda: fetch(till, 9191))
    office.until_status_passes()
