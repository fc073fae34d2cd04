"""`auto_encrypt` between the makes: a client agent of one gets its certificate from a server of the other."""

from __future__ import annotations

import socket
import ssl
import tempfile
from pathlib import Path

from conformance.agents import Checks, cluster, leader_known, member_status
from tests.support.certificates import ServerFiles
from tests.support.processes import OURS

SERVER, CLIENT = "127.25.22.1", "127.25.22.2"
HTTPS_PORT = 8501


def auto_encrypt(checks: Checks, real: tuple[str, ...]) -> None:
    """Both ways."""
    _served(checks, real, OURS)
    _served(checks, OURS, real)


def _served(checks: Checks, of_server: tuple[str, ...], of_client: tuple[str, ...]) -> None:
    with tempfile.TemporaryDirectory(prefix="auto-encrypt-") as folder, cluster(checks) as start:
        files = ServerFiles(Path(folder))
        server = start(
            of_server, "server", SERVER, "-server", "-bootstrap", *files.flags,
            "-hcl=performance{raft_multiplier=1}", "-hcl=auto_encrypt{allow_tls=true}",
        )  # fmt: skip
        checks.until("the server leads", lambda: leader_known(server), 30)
        client = start(
            of_client, "client", CLIENT, f"-retry-join={SERVER}", f'-hcl=ca_file="{files.ca}"',
            '-hcl=auto_encrypt{tls=true dns_san=["web.example"]}', f"-hcl=ports{{https={HTTPS_PORT}}}",
        )  # fmt: skip
        checks.until("the client is a member", lambda: member_status(server, "client") == "alive", 30)
        checks.until("and knows the leader", lambda: leader_known(client), 30)
        checks.until(
            "it writes by servers that take no plain call", lambda: client.put("/v1/kv/x", b"value") is True, 30
        )
        checks.equal("and reads", (client.get("/v1/kv/x") or [{}])[0].get("Value"), "dmFsdWU=")
        (root,) = server.get("/v1/connect/ca/roots")["Roots"]
        context = ssl.create_default_context(cadata=root["RootCert"])
        plain = socket.create_connection((CLIENT, HTTPS_PORT), 10)
        with context.wrap_socket(plain, server_hostname="web.example") as connection:
            shown = dict(connection.getpeercert() or {})
        own = "/agent/client/dc/dc1/id/client"
        checks.note("its HTTPS shows the certificate", own in str(shown.get("subjectAltName")), shown)
