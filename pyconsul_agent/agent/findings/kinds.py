"""The table of the kinds of findings (diagnosed problems) with their remedies, causes before their effects.

See docs/guides/troubleshooting.md#findings.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.record import Record

HOLD_S = 4.0
RENEWAL_HOLD_S = 15.0
"""Longer than an election or the restart of a server."""
HANDOVER_S = 12.0
"""A former leader answers as one until its next look."""


class Kind(Record):
    """`hold_s`: how long it must last to count, since a healthy cluster has it for moments.

    `public`: what other agents are told instead of a summary that names services, checks or nodes outside the pool.
    """

    action: str
    hold_s: float = 0.0
    public: str = ""


_NEW_CERTIFICATE = Kind("Give the agent a new certificate and reload it.")
_NEW_CA = Kind("Make a new CA, give every agent its file and a certificate of it, and reload them.")
_ROTATE = Kind("Rotate the CA with `connect ca set-config`, or repair the provider that renews its intermediate.")
_NEW_CREDENTIALS = Kind(
    "Give its holder new files from `cluster credentials -renew`, or run `cluster retire` for it.",
    public="Files of `cluster credentials` have ended, or will soon; `cluster credentials -list` names them.",
)
_CHECK_CLOCK = Kind("Correct the machine's clock, or wait until the certificate is valid.")
_REJOIN = Kind(
    "Stop that server, remove `bootstrap` and `bootstrap_expect = 1` from its configuration, move raft/ out of its "
    "data directory, and start it. Writes that it accepted on its own are only in that directory."
)

KINDS: Mapping[str, Kind] = {
    "clock-skew": Kind("Synchronize the machine's clock."),
    "disk-space": Kind("Free space on that disk, or enlarge it."),
    "disk-stalled": Kind("Check that disk and the kernel's log. If it is a server, stop it until the disk works."),
    "disk-failing": Kind("Check that the data directory exists and is writable, and read the kernel's log."),
    "disk-slow": Kind("Reduce the other load on that disk, or move the data directory to a faster one."),
    "descriptors-exhausted": Kind(
        "Find the program that holds the connections, or raise the agent's limit (LimitNOFILE=, --ulimit nofile=)."
    ),
    "event-loop-late": Kind("Give the agent more processor time, and check that its machine does not swap."),
    "limit-reached": Kind("The agent's log names the client. Fix that program, or raise the limit and reload."),
    "recursor-failing": Kind(
        "Check that DNS server, and that it does not forward to this agent. Or change `recursors` and reload."
    ),
    "takeover-contested": Kind(
        "Both clusters accept writes. To keep the restored one, stop the earlier servers, run `cluster takeover`, and "
        "start them one at a time.",
        public="The cluster from before the restore is running too; `troubleshoot` on the restored server says where.",
    ),
    "takeover-unconfirmed": Kind(
        "If the earlier servers are lost, run `cluster takeover` on the restored server. If they may be running, stop "
        "the restored server instead."
    ),
    "ca-expired": _NEW_CA,
    "ca-not-yet-valid": _CHECK_CLOCK,
    "certificate-expired": _NEW_CERTIFICATE,
    "certificate-not-yet-valid": _CHECK_CLOCK,
    "certificate-unfit": _NEW_CERTIFICATE,
    "certificate-refused": Kind("Give both agents valid certificates of a CA that both trust, and reload them."),
    "gossip-key-wrong": Kind("Give that agent the cluster's `encrypt` key, remove its serf/*.keyring, and restart it."),
    "name-taken": Kind("Give one of the two another name with -node."),
    "join-failed": Kind("Check the join address, the datacenter, and that port 8301 is open for TCP and UDP."),
    "stray-server": _REJOIN,
    "foreign-log": _REJOIN,
    "several-leaders": Kind(
        "Stop the server that began a cluster of its own (-bootstrap, bootstrap_expect = 1), and compare the others' "
        "data with your last snapshot. Start it again without that setting and with an empty data directory.",
        HANDOVER_S,
    ),
    "server-as-client": Kind("Set `server = true` and restart it. If it is to stay a client, remove that folder."),
    "packet-loss": Kind("Check the network and the load of both machines; the one that most agents name is at fault."),
    "server-silent": Kind("Start that server, or read its log and check that ports 8300 and 8301 are open."),
    "server-missing": Kind(
        "Read that server's log and start it, or replace it; `force-leave -prune` forgets one that is gone for good."
    ),
    "link-broken": Kind("Open port 8300 between these machines in both directions, and check their TLS.", HOLD_S),
    "server-lagging": Kind("Check that server's disk, load and network.", HOLD_S),
    "servers-unreachable": Kind("Check that port 8300 of the servers is open, and that all agents agree on TLS."),
    "no-leader": Kind(
        "If other agents know a leader, repair this one's connection to it. Otherwise bring a majority of the servers "
        "back; the recipe for a lost quorum is for servers that are gone for good."
    ),
    "commits-stalled": Kind("Check the servers' disks and the network between them. Stop a server whose disk hangs."),
    "commits-slow": Kind("Check the disks and the load of the servers, and the network between them."),
    "elections-repeated": Kind("Check the disks and the load of the servers, and the network between them."),
    "token-missing": Kind("Create a token with the node's identity, and set it with `acl set-agent-token agent`."),
    "token-unknown": Kind("Create a new token, and set it with `acl set-agent-token` or in the configuration."),
    "token-too-weak": Kind("Give acl.tokens.agent write access to the node, as its node identity does."),
    "acl-mismatch": Kind("Give all servers the same acl.enabled and acl.default_policy, and restart those changed."),
    "registration-refused": Kind(
        "Give its token write access to the node or service, or correct the definition.",
        HOLD_S,
        "The servers refuse a registration of this agent; `troubleshoot` on its machine names it.",
    ),
    "connect-ca-missing": Kind("Read the leader's log, and repair the CA's provider.", HOLD_S),
    "connect-ca-expired": _ROTATE,
    "connect-ca-not-yet-valid": Kind(
        "Correct the machine's clock. If the root was created with a clock that was ahead, rotate it with "
        "`connect ca set-config -force-without-cross-signing` and a new key."
    ),
    "credentials-expired": _NEW_CREDENTIALS,
    "renewal-failing": Kind(
        "Check its clock and its connection to port 8300 of the servers. If they refuse it, enroll it again.",
        RENEWAL_HOLD_S,
    ),
    "reload-failed": Kind(
        "Fix the configuration or the permissions of its files, and reload the agent before you restart it.",
        public="Its last reload failed, so its next start may fail too. `troubleshoot` on its machine shows the error.",
    ),
    "config-invalid": Kind(
        "Fix the configuration or the permissions of its files before you restart the agent.",
        public="It could not restart with its current configuration files. `troubleshoot` on its machine says why.",
    ),
    "journal-unwritable": Kind("Free space on that disk, and check the permissions of raft/history."),
    "backup-failing": Kind("Free space on that disk, check the folder's permissions, or set backup.path to another."),
    "backup-overdue": Kind("Repair that server's connection to a leader: it saves no state that may be stale."),
    "backup-copy-failing": Kind("Check backup.s3, the credentials and the store. Local backups continue meanwhile."),
    "log-set-aside": Kind("Check that disk and the kernel's log. When the server has caught up, delete the directory."),
    "notifications-failing": Kind(
        "Check the receiver and its URL, then run `notify test`. The messages wait, and are sent when it works.", HOLD_S
    ),
    "peering-failing": Kind(
        "Check that the dialer reaches the other cluster's servers. See `peering list` at both.", HOLD_S
    ),
    "peering-terminated": Kind("Remove it with `peering delete`. To peer again, generate a new token."),
    "peering-port-closed": Kind("Free that port, or set ports.grpc_tls to another one on every server.", HOLD_S),
    "peer-unknown": Kind("Compare the name with `peering list`. Correct or remove it, or make that peering.", HOLD_S),
    "data-set-aside": Kind("Take what you need from it, as the manual's page on restoring says, and delete it."),
    "client-not-returned": Kind(
        "Start it, or read its log. If the earlier servers are lost, run `cluster takeover`. If the client is gone for "
        "good, run `cluster retire` for it.",
        public="Clients have not returned since a restore or recovery; `troubleshoot` on that server names them.",
    ),
    "trial": Kind("When you have checked the data, stop this agent and delete its data directory."),
    "no-failure-tolerance": Kind("Restart no server until three or more are healthy voters.", HOLD_S),
    "divergence": Kind(
        'See "Mixed servers" in the manual\'s page "Differences from Consul".',
        public="The servers hold different states, or may come to; `troubleshoot` on the reporting server says why.",
    ),
    "check-unattended": Kind(
        'Enable `external_checks` on an agent and mark the node with "external-node": "true", or remove the check.',
        HOLD_S,
        "Nobody runs some external checks; `troubleshoot` on a server names their nodes.",
    ),
    "proxy-not-served": Kind(
        "Check Envoy's token and version, and that Connect's CA signs. The agent's log has the details. "
        "A running Envoy keeps its last configuration, including its intentions.",
        public="A proxy gets no configuration; `troubleshoot` on that machine names it and says why.",
    ),
    "proxy-config-rejected": Kind(
        "Fix the config entry, registration, file or port that Envoy's error names. The agent retries every 30 s.",
        public="An Envoy rejects part of its configuration; `troubleshoot` on that machine shows its error.",
    ),
    "proxy-config-incomplete": Kind(
        "Fix or remove that setting. The manual's page on Envoy lists the limits.",
        public="Part of a proxy's configuration is not applied; `troubleshoot` on that machine says which.",
    ),
    "ca-expiring": _NEW_CA,
    "ca-replacement-due": Kind(
        "Run `cluster rotate ca` at a time that suits you, then give the new CA to every program that has a copy of "
        "ca.pem. Enrolled agents and enrollment.ca_copy follow automatically."
    ),
    "certificate-expiring": _NEW_CERTIFICATE,
    "connect-ca-expiring": _ROTATE,
    "credentials-expiring": _NEW_CREDENTIALS,
    "agent-failed": Kind("Start that agent, or remove it with `force-leave`."),
    "agent-silent": Kind("Run `troubleshoot` on that machine, and check that port 8301 is open for UDP."),
    "agent-unobserved": Kind("Read that agent's log, or upgrade it to this release."),
    "nodes-hidden": Kind("Ask with a token that has node:read on all nodes."),
    "not-observed": Kind("Ask again in some seconds; if it stays, read the agent's log."),
}

OTHER = Kind("Run `troubleshoot` on that machine.")
"""Of a kind that only a later release knows."""

_RENEWS = (
    "An enrolled agent renews its certificate by itself: check its clock, that it reaches a server's port 8300, and "
    "its log. A certificate file of its configuration needs a new one and a reload."
)
_OR_REMOVE = "If it is gone for good, run `cluster retire` for it."
ENROLLED_ACTIONS: Mapping[str, str] = {
    "certificate-expired": _RENEWS,
    "certificate-expiring": _RENEWS,
    "certificate-refused": _RENEWS,
    "gossip-key-wrong": (
        "An enrolled agent fetches the key by itself once it reaches a server's port 8300. Stop one that was removed, "
        "enroll a new one with a join token, and give a Consul agent new files from `cluster credentials -renew`. If "
        "this server was reinstalled with -init, stop it instead, and enroll it in the existing cluster."
    ),
    "server-silent": f"{KINDS['server-silent'].action} {_OR_REMOVE} One that has lost its disk must enroll again.",
    "server-missing": f"Read that server's log and start it. {_OR_REMOVE}",
    "agent-failed": f"Start that agent. {_OR_REMOVE}",
}
"""In place of actions that an enrolled cluster refuses, or that would leave a machine enrolled."""
