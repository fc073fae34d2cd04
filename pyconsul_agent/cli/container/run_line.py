"""`cmd:run`: builds the `docker run` line for an agent on its own host, as progrium/consul does."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.cli.container.host import Host
from pyconsul_agent.cli.failures import Failure

PUBLISHED_PORTS = ("8300:8300", "8301:8301", "8301:8301/udp", "8302:8302", "8302:8302/udp", "8400:8400", "8500:8500")


def docker_run_line(arguments: Sequence[str], host: Host) -> str:
    """Return the command line that `cmd:run` prints. Raises Failure."""
    if not arguments:
        raise Failure("usage: cmd:run <advertise-ip>[::<join-ip>[::client]] [docker-run-args...]")
    address, _, rest = arguments[0].partition("::")
    join_address, _, role = rest.partition("::")
    bridge = host.gateway()

    parts = ["eval docker run --name consul -h $HOSTNAME"]
    parts += [f"-p {address}:{port}" for port in PUBLISHED_PORTS]
    parts.append(f"-p {bridge}:53:53 -p {bridge}:53:53/udp")
    parts += arguments[1:]
    parts.append(host.environ.get("PYCONSUL_IMAGE") or "pyconsul")
    if role != "client":
        parts.append("-server")
    parts.append(f"-advertise {address}")
    if join_address:
        parts.append(f"-join {join_address}")
    else:
        parts.append(f"-bootstrap-expect {host.environ.get('EXPECT') or 3}")
    return " ".join(parts)
