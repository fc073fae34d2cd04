"""Lists each kind of finding (diagnosed problem) with its remedy. Causes are listed before their effects.

See docs/guides/troubleshooting.md#findings.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.record import Record

HOLD_S = 4.0
RENEWAL_HOLD_S = 15.0
"""How long a renewal must fail to be reported: longer than an election or a server restart."""
HANDOVER_S = 12.0
"""How long two leaders are tolerated. A former leader still reports itself as leader until its next check."""


class FindingKind(Record):
    """A kind of finding, and its remedy.

    `hold_s` is how long the condition must last to be reported, since it can occur briefly in a healthy cluster.
    `public` is sent to other agents in place of a summary that names services, checks or nodes outside the pool.
    """

    action: str
    hold_s: float = 0.0
    public: str = ""


_FREE_SPACE_ADVICE = (
    "Stop the application that leaks data and delete that data, or give the servers more disk space or memory."
)
_NEW_CERTIFICATE_KIND = FindingKind("Give the agent a new certificate and reload it.")
_NEW_CA_KIND = FindingKind(
    "Create a new CA, give every agent the CA file and a certificate signed by it, and reload the agents."
)
_ROTATE_CA_KIND = FindingKind(
    "Rotate the CA with `connect ca set-config`, or repair the provider that renews its intermediate."
)
_NEW_CREDENTIALS_KIND = FindingKind(
    "Issue new credentials with `cluster credentials -renew`, or retire their holder with `cluster retire`.",
    public="Credentials issued by `cluster credentials` have expired or will expire soon. "
    "Run `cluster credentials -list` to see which.",
)
_CHECK_CLOCK_KIND = FindingKind("Correct the machine's clock, or wait until the certificate is valid.")
_REJOIN_KIND = FindingKind(
    "Stop the affected server, remove `bootstrap` and `bootstrap_expect = 1` from its configuration, move raft/ out "
    "of its data directory, and start it. Writes that it accepted on its own are only in that directory."
)

KINDS: Mapping[str, FindingKind] = {
    "log-detached": FindingKind(
        "Do not stop the server yet, whatever other findings advise: it may have the only copy of the data. Undo the "
        'move or mount, or run `snapshot save -stale` on each server and follow "Deleted or replaced files" on the '
        "manual's Recovery page."
    ),
    "snapshot-missing": FindingKind(
        "Do not stop the server: it cannot load its data without a snapshot. Free up space on the disk, and check the "
        "permissions of raft/snapshots."
    ),
    "clock-skew": FindingKind("Synchronize the machine's clock."),
    "disk-space": FindingKind("Free up space on the disk, or enlarge it."),
    "quota-low": FindingKind(
        _FREE_SPACE_ADVICE, HOLD_S, "The servers will soon refuse new data. Run `troubleshoot` on the leader."
    ),
    "quota-exceeded": FindingKind(
        _FREE_SPACE_ADVICE, public="The servers are refusing new data. Run `troubleshoot` on the leader."
    ),
    "disk-stalled": FindingKind(
        "Check the disk and the kernel log. If the agent is a server, stop it until the disk is working again."
    ),
    "disk-failing": FindingKind("Check that the data directory exists and is writable, and read the kernel log."),
    "disk-slow": FindingKind("Reduce other load on the disk, or move the data directory to a faster disk."),
    "descriptors-exhausted": FindingKind(
        "Find the program that holds the connections, or raise the agent's limit (LimitNOFILE=, --ulimit nofile=)."
    ),
    "event-loop-late": FindingKind("Give the agent more CPU time, and check that its machine is not swapping."),
    "limit-reached": FindingKind(
        "Find the client in the agent's log and fix it, or raise the limit and reload the agent."
    ),
    "recursor-failing": FindingKind(
        "Check that the recursor is working and does not forward queries back to this agent, or change `recursors` "
        "and reload the agent."
    ),
    "takeover-contested": FindingKind(
        "Choose which cluster's data to keep. To keep the restored cluster, stop all original servers, run "
        "`cluster takeover` on the restored server, and start the original servers one at a time. To keep the original "
        "cluster, stop the restored servers, then retire the machines that joined them and enroll those again.",
        public=(
            "The cluster has split in two: both the restored server and the original servers have had a leader since "
            "the restore or recovery. Run `troubleshoot` on the restored server for details."
        ),
    ),
    "removed-server-running": FindingKind(
        "Stop that server, copy any writes that you need from it, and erase its data."
    ),
    "servers-reverted": FindingKind(
        "Run `cluster takeover` to bring the machines back. Then repeat every `cluster remove` and `cluster rotate` "
        "that you ran after the disks were saved.",
        HOLD_S,
    ),
    "takeover-unconfirmed": FindingKind(
        "If the earlier servers are lost, run `cluster recover` on the restored server. If they may be running, stop "
        "the restored server instead."
    ),
    "ca-expired": _NEW_CA_KIND,
    "ca-not-yet-valid": _CHECK_CLOCK_KIND,
    "certificate-expired": _NEW_CERTIFICATE_KIND,
    "certificate-not-yet-valid": _CHECK_CLOCK_KIND,
    "certificate-unfit": _NEW_CERTIFICATE_KIND,
    "certificate-refused": FindingKind(
        "Give both agents valid certificates from a CA that both trust, and reload them."
    ),
    "gossip-key-wrong": FindingKind(
        "Give that agent the cluster's `encrypt` key, remove its serf/*.keyring, and restart it."
    ),
    "name-taken": FindingKind("Rename one of the two nodes with -node."),
    "join-failed": FindingKind("Check the join address, the datacenter, and that port 8301 is open for TCP and UDP."),
    "writes-lost": FindingKind(
        'Find out whether servers were reverted to older disks. Copy the data that you need (see "Lost writes" on the '
        "manual's recovery page), then move the directory with the copy out of the data directory."
    ),
    "log-reverted": FindingKind(
        'Find out whether the servers were reverted to older disks, and follow "Lost writes" on the manual\'s '
        "recovery page. This finding clears after 24 hours, or when the client agents restart."
    ),
    "stray-server": _REJOIN_KIND,
    "foreign-log": _REJOIN_KIND,
    "several-leaders": FindingKind(
        "Stop the server that bootstrapped a cluster of its own (-bootstrap, bootstrap_expect = 1), and compare the "
        "others' data with your last snapshot. Start it again without that setting and with an empty data directory.",
        HANDOVER_S,
    ),
    "server-as-client": FindingKind(
        "Set `server = true` and restart the agent. If it should remain a client, remove the unused Raft directory."
    ),
    "packet-loss": FindingKind(
        "Check the network and the load on both machines. The machine that most agents report is the likely cause."
    ),
    "server-silent": FindingKind("Start that server, or read its log and check that ports 8300 and 8301 are open."),
    "server-missing": FindingKind(
        "Read that server's log and start it, or replace it. "
        "If it is permanently gone, remove it with `force-leave -prune`."
    ),
    "link-broken": FindingKind(
        "Open port 8300 between these machines in both directions, and check their TLS settings.", HOLD_S
    ),
    "server-lagging": FindingKind("Check that server's disk, load and network.", HOLD_S),
    "servers-unreachable": FindingKind(
        "Check that port 8300 of the servers is open, and that all agents have matching TLS settings."
    ),
    "no-leader": FindingKind(
        "If other agents have a leader, fix this agent's connection to it. Otherwise, bring a majority of the "
        "servers back. If a majority is permanently lost or has damaged logs, run `cluster recover` on a server "
        "(`operator recover` if the cluster was not created with -init)."
    ),
    "commits-stalled": FindingKind(
        "Check the servers' disks and the network between them. Stop a server whose disk is unresponsive, "
        "provided that the other servers are healthy and form a majority."
    ),
    "commits-slow": FindingKind("Check the servers' disks and load, and the network between them."),
    "elections-repeated": FindingKind("Check the servers' disks and load, and the network between them."),
    "token-missing": FindingKind(
        "Create a token with the node's identity, and set it with `acl set-agent-token agent`."
    ),
    "token-unknown": FindingKind("Create a new token, and set it with `acl set-agent-token` or in the configuration."),
    "token-too-weak": FindingKind("Give acl.tokens.agent write access to the node, for example with a node identity."),
    "acl-mismatch": FindingKind(
        "Give all servers the same acl.enabled and acl.default_policy, and restart the servers that you changed."
    ),
    "registration-refused": FindingKind(
        "Give the registration's token write access to the node or service, or correct the definition. If the token no "
        "longer exists, as after a restore, register the service with a new one or restart its Nomad job.",
        HOLD_S,
        "The servers rejected a registration from this agent. Run `troubleshoot` on its machine for details.",
    ),
    "connect-ca-missing": FindingKind("Read the leader's log, and repair the CA's provider.", HOLD_S),
    "connect-ca-failing": FindingKind(
        "Read the leader's log, and repair the CA's provider or the link to the primary datacenter.",
        RENEWAL_HOLD_S,
        public="The leader cannot maintain Connect's CA, so proxies may get no new certificates. "
        "Run `troubleshoot` on the leader to see why.",
    ),
    "connect-ca-expired": _ROTATE_CA_KIND,
    "connect-ca-not-yet-valid": FindingKind(
        "Correct the machine's clock. If the root was created with a clock that was ahead, rotate it with "
        "`connect ca set-config -force-without-cross-signing` and a new key."
    ),
    "credentials-expired": _NEW_CREDENTIALS_KIND,
    "renewal-failing": FindingKind(
        "Check the agent's clock and its connection to port 8300 of the servers. If they refuse it, enroll it again.",
        RENEWAL_HOLD_S,
    ),
    "reload-failed": FindingKind(
        "Fix the configuration or the permissions of its files, and reload the agent before you restart it.",
        public=(
            "The agent's last reload failed, so its next start may fail too. Run `troubleshoot` on its machine to see "
            "the error."
        ),
    ),
    "config-invalid": FindingKind(
        "Fix the configuration or the permissions of its files before you restart the agent.",
        public=(
            "The agent would fail to restart with its current configuration files. Run `troubleshoot` on its machine "
            "to see why."
        ),
    ),
    "journal-unwritable": FindingKind("Free up space on the disk, and check the permissions of raft/history."),
    "backup-failing": FindingKind(
        "Free up space on the disk, check the directory's permissions, or set backup.path to another directory."
    ),
    "backup-overdue": FindingKind(
        "Fix that server's connection to the leader. A server does not back up state that may be stale."
    ),
    "backup-copy-failing": FindingKind(
        "Check backup.s3, the credentials and the object store. Local backups are not affected."
    ),
    "log-set-aside": FindingKind(
        "Check the disk and the kernel log. Keep the directory with the damaged log until the server has caught up: "
        "a recovery may need it."
    ),
    "notifications-failing": FindingKind(
        "Check the receiver and its URL, then run `notify test`. Messages are queued and will be sent once it works.",
        HOLD_S,
    ),
    "notifications-differ": FindingKind(
        "Give all servers the same `notifications` and `heartbeat`, and reload them.", HANDOVER_S
    ),
    "peering-failing": FindingKind(
        "Check that the dialing cluster can reach the other cluster's servers. Run `peering list` in both clusters.",
        HOLD_S,
        public="A cluster peering is failing, so imported or exported services may be outdated. "
        "Run `troubleshoot` on the leader to see which one and why.",
    ),
    "peering-terminated": FindingKind("Remove the peering with `peering delete`. To peer again, generate a new token."),
    "peering-port-closed": FindingKind(
        "Fix the cause that the summary names. The server retries automatically.", HOLD_S
    ),
    "peer-unknown": FindingKind(
        "Compare the peer name with the output of `peering list`. Correct or remove the reference, or create the "
        "peering.",
        HOLD_S,
        public="An export, upstream or prepared query refers to a peer that does not exist. "
        "Run `troubleshoot` on the leader to see which one.",
    ),
    "data-set-aside": FindingKind(
        "Recover any data that you need from the directory (see Recovery in the manual), then delete it."
    ),
    "client-not-returned": FindingKind(
        "Start the client, or read its log. If the earlier servers are lost, run `cluster recover`. If the client is "
        "permanently gone, run `cluster retire` for it. If it followed a CA rotation, restore or recovery after the "
        "backup, it cannot return: stop it, retire it, and enroll it again with an empty data directory.",
        public=(
            "Some clients have not rejoined since a restore or recovery. Run `troubleshoot` on the reporting server "
            "to list them."
        ),
    ),
    "trial": FindingKind("When you have checked the data, stop this agent and delete its data directory."),
    "no-failure-tolerance": FindingKind(
        "Do not restart a healthy server until at least three voters are healthy.", HOLD_S
    ),
    "divergence": FindingKind(
        'See "Mixed servers" on the "Differences from Consul" page of the manual. Do that before you restart a '
        "server: a restart can discard this finding even though the data still differs.",
        public="The servers' data has diverged or may diverge. Run `troubleshoot` on the reporting server for details.",
    ),
    "check-unattended": FindingKind(
        'Enable `external_checks` on an agent and mark the node with "external-node": "true", or remove the check.',
        HOLD_S,
        "Some external checks are not being run by any agent. Run `troubleshoot` on a server to see which nodes.",
    ),
    "proxy-not-served": FindingKind(
        "Check that Envoy is running with a valid token and version, and that the Connect CA can sign certificates. "
        "The agent's log shows any errors. A running Envoy keeps its last configuration, including its intentions.",
        public="A proxy is not receiving any configuration. "
        "Run `troubleshoot` on its machine to see which proxy and why.",
    ),
    "proxy-config-rejected": FindingKind(
        "Fix the config entry, registration, file or port mentioned in Envoy's error. The agent retries every 30 s.",
        public=(
            "An Envoy proxy is rejecting part of its configuration. Run `troubleshoot` on its machine to see the error."
        ),
    ),
    "proxy-config-incomplete": FindingKind(
        "Fix or remove the setting. The Envoy page of the manual lists the limitations.",
        public="Part of a proxy's configuration is not applied. Run `troubleshoot` on its machine for details.",
    ),
    "ca-expiring": _NEW_CA_KIND,
    "ca-replacement-due": FindingKind(
        "Run `cluster rotate ca` at a convenient time, then give the new CA to every program that has a copy of "
        "ca.pem. Enrolled agents and enrollment.ca_copy are updated automatically."
    ),
    "certificate-expiring": _NEW_CERTIFICATE_KIND,
    "connect-ca-expiring": _ROTATE_CA_KIND,
    "credentials-expiring": _NEW_CREDENTIALS_KIND,
    "agent-failed": FindingKind("Start that agent, or remove it with `force-leave`."),
    "agent-silent": FindingKind("Run `troubleshoot` on that machine, and check that port 8301 is open for UDP."),
    "agent-unobserved": FindingKind("Check that agent's log directly, or upgrade it to this release."),
    "nodes-hidden": FindingKind("Use a token that has node:read on all nodes."),
    "not-observed": FindingKind("Try again in a few seconds. If the finding persists, read the agent's log."),
}

UNKNOWN_KIND = FindingKind("Run `troubleshoot` on that machine.")
"""The fallback for kinds that only a later release knows."""

_RENEWAL_ADVICE = (
    "An enrolled agent renews its certificate automatically. Check its clock, its connection to port 8300 of the "
    "servers, and its log. If the certificate comes from a file in its configuration, replace the file and "
    "reload the agent."
)
_RETIRE_ADVICE = "If the machine is permanently gone, run `cluster retire` for it (this needs a leader)."
ENROLLED_ACTIONS: Mapping[str, str] = {
    "certificate-expired": _RENEWAL_ADVICE,
    "certificate-expiring": _RENEWAL_ADVICE,
    "certificate-refused": (
        f"{_RENEWAL_ADVICE} If the cluster was restored from a backup that predates the agent's CA, "
        "enroll the machine again."
    ),
    "gossip-key-wrong": (
        "An enrolled agent fetches the key automatically once it reaches a server's port 8300. If the agent was "
        "removed, stop it. If it is new, enroll it with a join token. Give a Consul agent new files from `cluster "
        "credentials -renew`. If this server was reinstalled with -init and without -restore, stop it instead, and "
        "enroll it in the existing cluster."
    ),
    "server-silent": (
        f"{KINDS['server-silent'].action} {_RETIRE_ADVICE} A server that has lost its disk must enroll again."
    ),
    "server-missing": (
        "Read that server's log and start it. After a restore or `operator recover`, start old servers one at a time, "
        f"and wait for each to rejoin. {_RETIRE_ADVICE}"
    ),
    "agent-failed": f"Start that agent. {_RETIRE_ADVICE}",
}
"""The remedies for an enrolled cluster, where the usual ones would be refused or leave a machine enrolled."""
