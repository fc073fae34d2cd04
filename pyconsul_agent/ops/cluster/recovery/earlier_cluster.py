"""Detects servers of an existing cluster, so that `-init` does not create a second cluster."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import ConfigError, ConsulError
from pyconsul_agent.ops.cluster.enrollment.machine.certificates import ca_fingerprints
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import IdentityStore
from pyconsul_agent.ops.cluster.enrollment.machine.server_prober import ServerProber

POLL_INTERVAL_S = 5.0


async def check_no_running_servers(prober: ServerProber, name: str) -> None:
    """Raise ConfigError if `-retry-join` names a running server, since `-init` would create a second cluster."""
    if servers := (await prober.probe_servers([], with_seeds=True)).foreign:
        raise ConfigError(
            f"-init: a cluster already exists, with a server at {servers[0]}: to join it, use a join token instead of "
            f"-init (first run `cluster retire {name}` there if this machine was reinstalled); "
            "to create another cluster, remove that server from -retry-join"
        )


async def yield_to_older_cluster(
    identity_store: IdentityStore, prober: ServerProber, on_fatal: Callable[[ConsulError], None]
) -> None:
    """Stop a server that created a new cluster if an older cluster reappears.

    This applies only while it is still the sole server. The older cluster may have been down when this server first
    started.
    """
    identity = identity_store.identity
    root_fingerprints = ca_fingerprints(identity_store.trust.succession[:1])
    while len(identity_store.trust.servers) == 1 and any(
        identity_store.now < token.ends for token in identity.join_tokens
    ):
        for server, handshake in (await prober.probe_servers(root_fingerprints, with_seeds=True)).greetings.items():
            if handshake.greeting.begins < identity_store.trust.begins:
                on_fatal(ConsulError(cluster_exists_message(server, identity.name)))
                return
        await sleep(POLL_INTERVAL_S)


def cluster_exists_message(server: str, name: str) -> str:
    """Return the message that explains why a server refuses to create a prepared cluster, and how to fix it."""
    return (
        f"the cluster for this init.secret already exists, with a server at {server}: run `cluster retire {name}` "
        "there, and start this machine with an empty data directory and a new join token instead of -init"
    )
