"""`auto_encrypt` between the makes: a client agent of one gets its certificate from a server of the other."""

from __future__ import annotations

import socket
import ssl
import tempfile
from pathlib import Path

import pytest

from tests.support.agents import cluster, leader_known, member_status
from tests.support.certificates import ServerFiles
from tests.support.processes import OURS
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

SERVER, CLIENT = "127.25.22.1", "127.25.22.2"
HTTPS_PORT = 8501


def test_auto_encrypt_interoperates_with_consul(real: tuple[str, ...]) -> None:
    """Both ways."""
    _check_auto_encrypt(real, OURS)
    _check_auto_encrypt(OURS, real)


def _check_auto_encrypt(of_server: tuple[str, ...], of_client: tuple[str, ...]) -> None:
    with tempfile.TemporaryDirectory(prefix="auto-encrypt-") as folder, cluster() as start:
        files = ServerFiles(Path(folder))
        server = start(
            of_server, "server", SERVER, "-server", "-bootstrap", *files.flags,
            "-hcl=performance{raft_multiplier=1}", "-hcl=auto_encrypt{allow_tls=true}",
        )  # fmt: skip
        wait_for(lambda: leader_known(server), "the server leads")
        client = start(
            of_client, "client", CLIENT, f"-retry-join={SERVER}", f'-hcl=ca_file="{files.ca}"',
            '-hcl=auto_encrypt{tls=true dns_san=["web.example"]}', f"-hcl=ports{{https={HTTPS_PORT}}}",
        )  # fmt: skip
        wait_for(lambda: member_status(server, "client") == "alive", "the client is a member")
        wait_for(lambda: leader_known(client), "and knows the leader")
        wait_for(lambda: client.send("/v1/kv/x", b"value") is True, "it writes by servers that take no plain call")
        assert (client.peek("/v1/kv/x") or [{}])[0].get("Value") == "dmFsdWU=", "and reads"
        (root,) = server.peek("/v1/connect/ca/roots")["Roots"]
        context = ssl.create_default_context(cadata=root["RootCert"])
        sock = socket.create_connection((CLIENT, HTTPS_PORT), 10)
        with context.wrap_socket(sock, server_hostname="web.example") as connection:
            certificate = dict(connection.getpeercert() or {})
        identity_path = "/agent/client/dc/dc1/id/client"
        assert identity_path in str(certificate.get("subjectAltName")), ("its HTTPS shows the certificate", certificate)
