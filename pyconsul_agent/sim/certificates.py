"""Sets up TLS for a simulated cluster by putting certificate files on every machine before its first start."""

from __future__ import annotations

import functools

from pyconsul_agent.cli.certificates import CertificateAndKey, make_authority, sign
from pyconsul_agent.sim.cluster import Cluster
from pyconsul_agent.sim.env import make_env

TLS_DIRECTORY = "/etc/tls"
TLS_FILES = {
    "ca_file": f"{TLS_DIRECTORY}/ca.pem",
    "cert_file": f"{TLS_DIRECTORY}/cert.pem",
    "key_file": f"{TLS_DIRECTORY}/key.pem",
}
TLS_SETTINGS = {**TLS_FILES, "verify_incoming": True, "verify_server_hostname": True}


@functools.cache
def _ca_and_key_pairs() -> tuple[bytes, dict[str, CertificateAndKey]]:
    """Return the CA certificate, and a certificate and key for each kind of agent."""
    ca, ca_key = make_authority(days=3650, domain="consul")
    kinds = ("server", "client")
    return ca, {kind: sign(kind, ca, ca_key, days=3650, datacenter="dc1", domain="consul") for kind in kinds}


def enable_tls(cluster: Cluster) -> None:
    """Give all machines certificates, and configure their agents to verify everything."""
    ca, pairs = _ca_and_key_pairs()
    for node in cluster.nodes.values():
        certificate, key = pairs["server" if node.is_server else "client"]
        files = make_env(cluster.world, node.host).files
        files.make_dirs(TLS_DIRECTORY)
        for path, content in zip(TLS_FILES.values(), (ca, certificate, key), strict=True):
            files.write_atomic(path, content)
        for directory in (TLS_DIRECTORY, "/etc", "/"):
            files.sync_dir(directory)
        node.flags |= TLS_SETTINGS
