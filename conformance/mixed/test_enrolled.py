"""An enrolled cluster of real processes: beside Consul 1.16.4, over HTTPS, and with a leader that falls silent."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import time

import pytest

from pyconsul_agent.wire import dns
from scripts.lib.host.speed import SLOWNESS
from tests.support.agents import leader_known, member_status, serf_health
from tests.support.processes import OURS
from tests.support.waiting import PATIENCE_S, wait_for

pytestmark = pytest.mark.long
SILENT_LEADER_S = 1.5


def found_cluster(start, net, *flags):
    """The first server, and the header with its management token."""
    server = start(OURS, "first", f"{net}.1", "-init", *flags)
    secret = wait_for(lambda: (server.data_dir / "admin.token").read_text().strip(), what="admin.token")
    return server, {"X-Consul-Token": secret}


def cluster(server, words, *arguments):
    code, output = server.command(OURS, "cluster", *words.split(), f"-data-dir={server.data_dir}", *arguments)
    assert code == 0, output
    return output


def write(agent, admin, value):
    wait_for(lambda: agent.request("PUT", "/v1/kv/a", value, **admin).body is True, what=f"a write at {agent.name}")


def resolve_address(agent, name):
    """The answer of its DNS to a question for an A record."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(1)
        udp.sendto(b"\0\1\1\0\0\1\0\0\0\0\0\0" + labels + b"\0\0\1\0\1", (agent.ip, 8600))
        reply = udp.recv(512)
    return dns.parse_message(reply).answers and socket.inet_ntoa(reply[-4:])


def test_consul_client_needs_renewed_credentials_after_rotation(start, net, real_116, tmp_path):
    server, admin = found_cluster(start, net)

    def member(folder):
        real = start(real_116, "real", f"{net}.2", f"-config-dir={folder}", "-hcl=disable_update_check=true")
        write(real, admin, folder.name.encode())
        assert server.request("GET", "/v1/kv/a?raw", **admin).body == folder.name
        wait_for(lambda: serf_health(real, "real") == "passing", what="its check")
        wait_for(lambda: real.get("/v1/catalog/node/real")["Node"]["TaggedAddresses"], what="its own registration")
        wait_for(lambda: resolve_address(real, "consul.service.consul") == server.ip, what="its DNS")
        assert real.request("PUT", "/v1/kv/a", b"1").status == 403
        return real

    cluster(server, "credentials", "real", "-out", str(tmp_path / "first"))
    real = member(tmp_path / "first")
    for subject in ("gossip", "ca"):
        assert "real: its credentials have expired" in cluster(server, f"rotate {subject}")
    real.kill()
    cluster(server, "credentials", "real", f"-renew={tmp_path / 'first'}", f"-out={tmp_path / 'second'}")
    real = member(tmp_path / "second")
    cluster(server, "remove", "real")
    assert real.request("PUT", "/v1/kv/a", b"1", **admin).status == 500
    assert "real" not in [row["Name"] for row in server.request("GET", "/v1/agent/members", **admin).body]
    wait_for(lambda: member_status(real, "first") != "alive", what="the end of its gossip")
    server.assert_clean()


def test_consul_restores_a_snapshot_of_an_enrolled_cluster(start, net, real_116, tmp_path):
    server, admin = found_cluster(start, net)
    write(server, admin, b"kept")
    cluster(server, "token")
    cluster(server, "credentials", "ann", "-https", f"-out={tmp_path / 'ann'}")
    archive = server.call("GET", "/v1/snapshot", None, admin).body
    settings = '-hcl=disable_update_check=true acl { enabled=true default_policy="deny" }'
    real = start(real_116, "real", f"{net}.2", "-server", "-bootstrap", settings)
    bootstrap = wait_for(
        lambda: (reply := real.request("PUT", "/v1/acl/bootstrap")).status == 200 and reply.body, what="its first token"
    )
    real_headers = {"X-Consul-Token": bootstrap["SecretID"]}
    assert real.request("PUT", "/v1/snapshot", archive, **real_headers).status == 200
    wait_for(lambda: real.request("GET", "/v1/kv/a?raw", **admin).body == "kept", what="the key, by admin.token")
    real_archive = wait_for(
        lambda: (response := real.call("GET", "/v1/snapshot", None, admin)).status == 200 and response.body
    )
    assert server.request("PUT", "/v1/snapshot", real_archive, **admin).status == 200
    assert "ann" in cluster(server, "credentials", "-list")


def test_user_credentials_grant_https_until_removed(start, net, tmp_path):
    server, _ = found_cluster(start, net, "-https-port=8501", "-hcl=tls { https { verify_incoming = true } }")
    cluster(server, "credentials", "ann", "-https", f"-out={tmp_path / 'ann'}")

    def put():
        flags = f"-http-addr={server.ip}:8501", f"-token-file={server.data_dir}/admin.token"
        words = "sh", "-c", '. "$0" && exec "$@"', tmp_path / "ann" / "https.env", *OURS, "kv", "put", *flags, "a", "1"
        return subprocess.run(words, capture_output=True, timeout=PATIENCE_S).returncode

    assert put() == 0
    cluster(server, "remove", "ann")
    wait_for(lambda: put() == 1, what="its refusal")
    server.assert_clean()


def test_unresponsive_leader_is_replaced_in_time(start, net):
    first, admin = found_cluster(start, net)
    joining = f"-join-token={cluster(first, 'token', '-server').strip()}", f"-retry-join={first.ip}"
    servers = [first, *(start(OURS, f"s{number}", f"{net}.{number}", *joining) for number in (2, 3))]

    def tolerates():
        return first.request("GET", "/v1/operator/autopilot/health", **admin).body["FailureTolerance"] == 1

    for _ in range(5):
        wait_for(tolerates, what="three healthy voters")
        silent = next(server for server in servers if leader_known(first) == f"{server.ip}:8300")
        survivors, started_at = [server for server in servers if server is not silent], time.monotonic()
        silent.signal(signal.SIGSTOP)
        while not any(leader_known(server) == f"{server.ip}:8300" for server in survivors):
            assert time.monotonic() - started_at < SILENT_LEADER_S * SLOWNESS
            time.sleep(0.01)
        print(f"replaced after {time.monotonic() - started_at:.2f} s at a load of {os.getloadavg()[0]:.1f}")
        silent.signal(signal.SIGCONT)
        write(silent, admin, b"1")
