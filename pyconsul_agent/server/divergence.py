"""Reports why the states of this datacenter's servers have diverged or may diverge.

See docs/reference/mixed-clusters.md#unknown-data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.state import dropped_data
from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.system import GATEWAY_VIRTUAL_IPS, VIRTUAL_IPS, feature_enabled_index
from pyconsul_agent.structs.config_kinds import TERMINATING_GATEWAY, WILDCARD
from pyconsul_agent.version import consul_release
lazy from pyconsul_agent.state.newer_data import describe, lost_on

DIVERGENCE_REMEDY = "Save and restore a snapshot while a pyconsul server is the leader"
"""The fix for divergence.

A Consul snapshot keeps both spellings of a node, which Consul and pyconsul load differently.
"""


def divergence_risks(server: ServerInfo, store: Store) -> list[str]:
    """Return the risks that the stored data causes while this server is present.

    There are none for a pyconsul server, which applies every command identically whatever version it presents.
    """
    if server.is_ours:
        return []
    release = consul_release(server.build)
    subject = f"server {server.name} is Consul {release.version}"
    risks = [
        f"{subject} and cannot store {describe(feature, names)}: remove that server, or stop using that feature"
        for feature, names in lost_on(release, store).items()
    ]
    if not release.virtual_ips and feature_enabled_index(store.tables, VIRTUAL_IPS):
        risks.append(f"{subject} and lacks virtual IPs, which this cluster has: upgrade or remove it")
    if (wildcard := store.tables.gateway_services.first("service", WILDCARD.encode())) is not None:
        if release.later_commands:
            coverage = "services depending on write order"
        else:
            coverage = "every service, in the mesh or not"
        risks.append(
            f"{subject}, where the wildcard of gateway {wildcard.gateway.name} covers {coverage}: "
            "list the services explicitly in the gateway's config entry"
        )
    return risks


def divergence(servers: Iterable[ServerInfo], store: Store) -> tuple[str, ...]:
    """Describe the divergence that has already occurred, followed by the risks of further divergence."""
    consul_servers = [server for server in servers if not server.is_ours]
    risks = sorted(line for server in consul_servers for line in divergence_risks(server, store))
    return (*dropped_data.findings(store), *(_describe_divergences(store) if consul_servers else ()), *risks)


class DivergenceWatch:
    """Tracks divergence between servers, and keeps reporting it after the last Consul server has left.

    A pyconsul server that was initialized from a Consul snapshot has Consul's version of the diverged data, and cannot
    detect that.
    """

    def __init__(self, servers: Callable[[], Iterable[ServerInfo]], store: Callable[[], Store]) -> None:
        self._servers = servers
        self._store = store
        self._was_mixed = False
        self._last_mixed_index = 0
        """The index of the latest divergence that may have occurred while a Consul server was present."""

    def lines(self) -> tuple[str, ...]:
        """Return the current divergence report, one line per finding."""
        servers = list(self._servers())
        store = self._store()
        is_mixed = not all(server.is_ours for server in servers)
        if is_mixed or self._was_mixed:  # the Consul server may have left just after a split
            self._last_mixed_index = max(store.splits.values(), default=0)
        self._was_mixed = is_mixed
        inherited_lines = [
            f"a server that got its state from Consul may differ since index {index}: {cause}. {DIVERGENCE_REMEDY}"
            for cause, index in store.splits.items()
            if not is_mixed and index <= self._last_mixed_index
        ]
        return (*inherited_lines, *divergence(servers, store))


def _describe_divergences(store: Store) -> Iterator[str]:
    """Describe where Consul bugs have caused, or will cause, Consul servers to diverge from pyconsul servers."""
    for cause, index in store.splits.items():
        yield f"the Consul servers have diverged since index {index}: {cause}. {DIVERGENCE_REMEDY}"
    for check in store.tables.checks.rows.values():
        row = store.tables.services.get(service_key(check.node, check.service_id)) if check.service_id else None
        if row and (check.service_name, check.service_tags or ()) != (row.service.service, row.service.tags or ()):
            yield (
                f"check {check.check_id} of node {check.node} has the former name or tags of its instance, which a "
                "Consul server changes when it loads a snapshot: register the check again"
            )
            break
    if node := next((node for node in store.tables.nodes.rows.values() if node.locality is not None), None):
        yield (
            f"node {node.node} has a Locality, which a Consul server omits from its snapshots and therefore loses "
            "when it loads one: save snapshots on a pyconsul server"
        )
    if feature_enabled_index(store.tables, GATEWAY_VIRTUAL_IPS):
        for link in store.tables.gateway_services.lookup("service", WILDCARD.encode()):
            if link.gateway_kind == TERMINATING_GATEWAY:
                yield (
                    f"gateway {link.gateway.name} has a wildcard: "
                    "on a Consul server, what it covers depends on the order of writes, and so may its virtual IPs"
                )
                break
