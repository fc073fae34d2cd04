"""Diagnostic rules that check for progress in commits, server connections, disk writes and application requests."""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul_agent.ops.monitoring.condition import Condition
from pyconsul_agent.structs.diagnosis import WARNING
from pyconsul_agent.structs.observations import BrokenLink, Observations

ELECTIONS_WARN_THRESHOLD = 4
"""The number of recent elections that triggers a warning. Handovers do not count."""
CONNECTION_LIMITS = ("limits.http_max_conns_per_client", "limits.rpc_max_conns_per_client")
"""The limits that lock out every program at an address, unlike a rate limit, which only slows callers down."""
PROXY_SUMMARIES = {
    "proxy-not-served": "The proxy {proxy} is not receiving any configuration: {evidence}",
    "proxy-config-rejected": "The Envoy proxy {proxy} rejects {evidence}",
    "proxy-config-incomplete": "Part of the configuration of {proxy} is not applied: {evidence}",
}
PROXY_FAULTS_MAX = 8
"""The maximum number of proxy faults per kind. One bad `proxy-defaults` entry can affect hundreds of proxies."""


def commit_faults(observations: Observations) -> Iterator[Condition]:
    """Report a leader that commits late or not at all, and leaders that keep changing."""
    server = observations.server
    if server.commit_stalled_s:
        summary = (
            f"The leader {observations.node} has been unable to commit a write for {server.commit_stalled_s:.0f} s."
        )
        yield Condition("commits-stalled", "", summary)
    elif server.commit_slow_s:
        summary = f"The leader {observations.node} is taking {server.commit_slow_s:.0f} s or more to commit a write."
        yield Condition("commits-slow", "", summary)
    if server.elections >= ELECTIONS_WARN_THRESHOLD:
        summary = f"The servers have elected a leader {server.elections} times in the last 10 minutes."
        yield Condition("elections-repeated", "", summary)


def raft_log_faults(observations: Observations) -> Iterator[Condition]:
    """Report servers whose Raft log belongs to another cluster, lost writes, and logs that were moved aside.

    When logs do not match, each side considers the other foreign. A side with a leader blames the other side, and a
    side without a leader blames itself, so that the operator is not sent to a healthy server.
    """
    foreign_servers = observations.server.foreign_servers
    if observations.server.is_stray:
        summary = (
            "The server's Raft log belongs to another cluster, not the one it joined, so it is not serving requests."
        )
        yield Condition("stray-server", observations.node, summary)
    elif foreign_servers and observations.leaderless:
        yield Condition(
            "foreign-log",
            observations.node,
            f"The server's Raft log belongs to another cluster, not the one that {foreign_servers[0]} is in.",
        )
    else:
        for name in foreign_servers:
            yield Condition(
                "foreign-log",
                name,
                f"The server's Raft log belongs to another cluster, not the one that {observations.node} is in.",
            )
    if observations.server.refuses_leader:
        summary = "The leader lacks writes that were committed. This server has them, and refuses the leader's log."
        yield Condition("writes-lost", observations.node, summary)
    for directory in observations.diverged_logs:
        summary = f"The cluster has lost writes that were committed. This server keeps a copy in {directory}."
        yield Condition("writes-lost", observations.node, summary, directory)
    if observations.lost_index:
        summary = (
            f"The cluster has returned to an older Raft log, so its latest writes may be lost: {observations.node} "
            f"saw index {observations.lost_index} committed, and the leader lacks that entry."
        )
        yield Condition("log-reverted", "", summary)
    for directory in observations.damaged_logs:
        summary = f"The server's Raft log was damaged, and was moved to {directory}."
        yield Condition("log-set-aside", observations.node, summary, directory)


def link_faults(observations: Observations) -> Iterator[Condition]:
    """Report each server that other servers cannot connect to, and a client that cannot reach a server."""
    links_by_target: dict[str, list[BrokenLink]] = {}
    for link in observations.server.broken_links:
        links_by_target.setdefault(link.target, []).append(link)
    for target, target_links in links_by_target.items():
        sources = tuple(sorted(link.source for link in target_links))
        yield Condition(
            "link-broken",
            target,
            f"{', '.join(sources)} cannot connect to this node's server port ({target_links[0].error}).",
            causes=sources,
        )
    if broken_links := observations.broken_client_links:
        targets = tuple(sorted(link.target for link in broken_links))
        summary = (
            f"The agent cannot reach the server port of {', '.join(targets)} ({broken_links[0].error}), "
            "and is using another server."
        )
        yield Condition("link-broken", observations.node, summary, causes=targets)


def quota_faults(observations: Observations) -> Iterator[Condition]:
    """Yield a fault if the leader refuses new data, or soon will."""
    if (status := observations.server.quota) is None:
        return
    if status.is_exceeded:
        kind, effect = "quota-exceeded", "New data is refused"
    else:
        kind, effect = "quota-low", "New data will soon be refused"
    summary = f"{effect}: {status.cause}. {status.usage.text}".strip()
    yield Condition(kind, "", summary, key_prefixes=status.usage.key_prefixes)


def disk_write_faults(observations: Observations) -> Iterator[Condition]:
    """Report a data directory whose writes hang, fail or are slow."""
    if observations.disk_stalled_s:
        summary = f"The agent's data disk has not responded for {observations.disk_stalled_s:.0f} s."
        yield Condition("disk-stalled", observations.node, summary)
    elif observations.disk_slow_s:
        summary = f"The agent's data disk is taking {observations.disk_slow_s:.1f} s for a small write."
        yield Condition("disk-slow", observations.node, summary)
    is_full = observations.disk is not None and observations.disk[0] == 0  # `disk-space` reports that
    if observations.disk_error and not is_full:
        yield Condition(
            "disk-failing",
            observations.node,
            f"The agent cannot write to its data directory ({observations.disk_error}).",
        )


def raft_file_faults(observations: Observations) -> Iterator[Condition]:
    """Report a server whose Raft files would not be found by a restart."""
    if reason := observations.server.log_detached_reason:
        summary = f"The server acknowledges no writes, because a restart would lose them: {reason}."
        yield Condition("log-detached", observations.node, summary)
    elif error := observations.server.snapshot_repair_error:
        summary = f"The server's newest Raft snapshot is missing, and it cannot take a new one ({error})."
        yield Condition("snapshot-missing", observations.node, summary)


def overload_faults(observations: Observations) -> Iterator[Condition]:
    """Report an agent that is rejecting or delaying application requests, or that is about to stop serving them."""
    if observations.lacks_descriptors:
        summary = "The agent has too many open files, and is refusing new connections."
        yield Condition("descriptors-exhausted", observations.node, summary)
    for key in observations.limits_reached:
        if key in CONNECTION_LIMITS:
            yield Condition(
                "limit-reached",
                observations.node,
                f"The agent is refusing connections because it has reached {key}.",
                key,
            )
        else:
            yield Condition(
                "limit-reached",
                observations.node,
                f"The agent is refusing requests because it has reached {key}.",
                key,
                level=WARNING,
            )
    for recursor, error in observations.failing_recursors.items():
        yield Condition(
            "recursor-failing", observations.node, f"The DNS recursor {recursor} is failing ({error}).", recursor
        )
    for receiver, error in observations.failing_receivers.items():
        yield Condition("notifications-failing", "", f"Notifications to {receiver} are failing ({error}).", receiver)
    if observations.loop_late_s:
        summary = (
            f"The agent's event loop is repeatedly delayed by up to {observations.loop_late_s:.1f} s, which delays all "
            "requests."
        )
        yield Condition("event-loop-late", observations.node, summary)
    if observations.reload_error:
        summary = f"The agent's last reload failed, so its next start may fail too ({observations.reload_error})."
        yield Condition("reload-failed", observations.node, summary)
    elif observations.config_error and not observations.lacks_descriptors:  # without descriptors, no file can be read
        summary = f"The agent would fail to restart with its current configuration files ({observations.config_error})."
        yield Condition("config-invalid", observations.node, summary)
    if keys := ", ".join(observations.unapplied_keys):
        summary = f"The last reload could not apply the changes to {keys}. They need a restart."
        yield Condition("restart-needed", observations.node, summary)
    if observations.renewal_error:
        summary = f"The agent cannot renew its certificate and keys with any server ({observations.renewal_error})."
        yield Condition("renewal-failing", observations.node, summary)


def task_faults(observations: Observations) -> Iterator[Condition]:
    """Report the tasks that keep failing."""
    for name in observations.failing_monitoring:
        summary = f'The task "{name}" keeps failing, so problems may go unreported.'
        yield Condition("monitoring-stopped", observations.node, summary, name)
    if observations.failing_tasks:
        summary = f"These tasks keep failing because of an internal error: {', '.join(observations.failing_tasks)}."
        yield Condition("task-failing", observations.node, summary)


def notification_faults(observations: Observations) -> Iterator[Condition]:
    """Report a server that would send notifications elsewhere as the leader."""
    if observations.notification_settings:
        for peer in observations.peers:
            if (
                peer.report
                and peer.report.leads
                and peer.report.notifications not in ("", observations.notification_settings)
            ):
                summary = (
                    "This server's `notifications`, `required_services` or `heartbeat` differ from those of the "
                    f"leader, {peer.name}."
                )
                yield Condition("notifications-differ", observations.node, summary)


def proxy_faults(observations: Observations) -> Iterator[Condition]:
    """Report this agent's Envoy proxies that lack some or all of their configuration."""
    for kind, template in PROXY_SUMMARIES.items():
        faults = [fault for fault in observations.proxy_faults if fault.kind == kind]
        for fault in faults[:PROXY_FAULTS_MAX]:
            summary = template.format(proxy=fault.proxy, evidence=fault.evidence)
            yield Condition(kind, observations.node, summary, f"{fault.proxy}: {fault.evidence}")
        if (omitted_count := len(faults) - PROXY_FAULTS_MAX) > 0:
            yield Condition(
                kind, observations.node, f"There are {omitted_count} more findings of this kind. See the agent's log."
            )
