"""The page on moving to an enrolled cluster works as it is printed. With `-s`, the test prints the downtime."""

import json
import re
import time

import pytest
from cryptography import x509

from conformance.stack.enrolled import EnrolledCluster
from conformance.stack.recipes import Recipe
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

MANAGEMENT = "11111111-2222-3333-4444-555555555555"
OLD_SERVER = "10.0.0.21"
RULES = 'key_prefix "web/" { policy = "write" } service "web" { policy = "write" }'


def start_old(machine, unit, **overrides):
    config = {
        "data_dir": f"/var/lib/{unit}",
        "bind_addr": machine.address,
        "disable_update_check": True,
        "encrypt": "AAECAwQFBgcICQoLDA0ODw==",
        "connect": {"enabled": True},
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": MANAGEMENT, "agent": MANAGEMENT}},
    }
    machine.write(f"/etc/{unit}.d/agent.json", json.dumps(config | overrides))
    machine.write(f"/etc/systemd/system/{unit}.service", "")
    machine.start(unit, unit, "agent", f"-config-dir=/etc/{unit}.d")
    return machine


def api(machine, line, body=None, token=MANAGEMENT):
    reply = machine.call(line, None if body is None else json.dumps(body).encode(), token=token)
    if reply.status != 200:
        raise ValueError(f"{line}: {reply.status} {reply.body[:300]!r}")
    return reply.json()


def mesh_root(machine):
    roots = api(machine, "GET /v1/connect/ca/roots")
    return roots["TrustDomain"], [root["RootCert"] for root in roots["Roots"] or () if root["Active"]]


def fill(server):
    """Write what must survive, and return an application's token."""
    wait_for(lambda: api(server, "PUT /v1/acl/policy", {"Name": "web", "Rules": RULES}), "the old cluster has ACLs")
    wait_for(lambda: mesh_root(server)[1], "the old cluster has a root")
    intentions = {"Kind": "service-intentions", "Name": "web", "Sources": [{"Name": "edge", "Action": "allow"}]}
    wait_for(lambda: api(server, "PUT /v1/config", intentions), "an intention")
    api(server, "PUT /v1/catalog/register", {"Node": "db", "Address": "10.0.0.99", "Service": {"Service": "db"}})
    api(server, "POST /v1/query", {"Name": "nearest-db", "Service": {"Service": "db"}})
    return api(server, "PUT /v1/acl/token", {"Policies": [{"Name": "web"}]})["SecretID"]


@pytest.mark.parametrize("unit", ["consul", "pyconsul"])
def test_migration_to_enrollment_keeps_keys_tokens_and_mesh_root(lan, request, unit):
    if unit == "consul":
        lan.provide("consul", *request.getfixturevalue("real_116"))
    page, stop = Recipe("to-enrolled"), {"--now consul": f"--now {unit}"}
    server = start_old(lan.add("old1", OLD_SERVER), unit, server=True, bootstrap_expect=1)
    token = fill(server)
    service = {"service": {"name": "web", "port": 8080, "token": token}}
    client = start_old(lan.add("old-client", "10.0.0.22"), unit, retry_join=[OLD_SERVER], **service)
    server.write("management.token", MANAGEMENT)
    new = EnrolledCluster(lan, with_client=False)
    new.until_well()
    root = mesh_root(server)
    wait_for(lambda: api(client, "GET /v1/health/service/web?passing"), "the old client's service")
    assert api(client, "PUT /v1/kv/web/color", "blue", token)

    stopped_at = time.monotonic()
    page.run("disable --now", client, stop)
    page.run("snapshot save", server)
    page.run("disable --now", server, stop)
    join_token = re.search(r"PYC1-client-\S+", page.run("snapshot restore", new.servers[1]))[0]
    if unit == "pyconsul":
        page.run("before-move", client)
    client.write("/etc/pyconsul.d/web.json", json.dumps(service))
    page.run("install -retry-join", client, {"PYC1-client-...": join_token})
    assert api(client, "PUT /v1/kv/web/moved", "yes", token)
    wait_for(lambda: api(client, "GET /v1/health/service/web?passing"), "the service is back")
    print(f"downtime from {unit}: {time.monotonic() - stopped_at:.0f} s")

    assert api(client, "GET /v1/kv/web/color?raw", token=token) == "blue"
    assert client.call("PUT /v1/kv/bank", b"1", token=token).status == 403
    assert mesh_root(client) == root
    chain = x509.load_pem_x509_certificates(api(client, "GET /v1/agent/connect/ca/leaf/web")["CertPEM"].encode())
    chain[-1].verify_directly_issued_by(x509.load_pem_x509_certificate(root[1][0].encode()))
    assert api(client, "GET /v1/connect/intentions/check?source=edge&destination=web")["Allowed"]
    assert api(client, "GET /v1/query/nearest-db/execute")["Nodes"][0]["Node"]["Address"] == "10.0.0.99"
    assert "all is well" in page.run("troubleshoot", new.servers[0])
    assert [part for part in page.left if unit == "pyconsul" or "before-move" not in part] == []
    wait_for(lambda: new.api("GET /v1/catalog/node/old1") is None, "the old server is gone", timeout_s=90, every_s=1)
    new.until_status_passes()
