"""`agent`: parses the flags and starts an agent. `config` and `app` do the rest of the work."""

from __future__ import annotations

import gc
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.flags import Flag, Kind, Value
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.options import Options
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import ConfigError
lazy from pyconsul_agent.app import preflight, process

# flag, kind, configuration key, help
_CONFIG_KEY_FLAGS: tuple[tuple[str, Kind | Literal["duration-text"], str, str], ...] = (
    ("advertise", "string", "advertise_addr", "Address to advertise to other members."),
    ("advertise-wan", "string", "advertise_addr_wan", "Address to advertise to members in other datacenters."),
    (
        "allow-write-http-from",
        "strings",
        "http_config.allow_write_http_from",
        "Network (CIDR) that may use the HTTP write endpoints. May be given several times.",
    ),
    ("alt-domain", "string", "alt_domain", "Additional domain for the DNS interface."),
    (
        "auto-reload-config",
        "bool",
        "auto_reload_config",
        "Reload automatically when configuration files or certificates change.",
    ),
    ("bind", "string", "bind_addr", "Address to listen on for cluster communication."),
    ("bootstrap", "bool", "bootstrap", "Bootstrap the cluster with this server, without waiting for others."),
    ("bootstrap-expect", "int", "bootstrap_expect", "Number of servers to wait for before the first election."),
    ("check_output_max_size", "int", "check_output_max_size", "Maximum size of a check's stored output, in bytes."),
    ("client", "string", "client_addr", "Address of the HTTP and DNS interfaces."),
    ("data-dir", "string", "data_dir", "Directory for the agent's state."),
    ("datacenter", "string", "datacenter", "Datacenter of the agent."),
    (
        "default-query-time",
        "duration-text",
        "default_query_time",
        "Timeout of a blocking query that does not specify `wait`.",
    ),
    (
        "disable-host-node-id",
        "bool",
        "disable_host_node_id",
        "Generate a random node ID instead of deriving it from the host.",
    ),
    ("disable-keyring-file", "bool", "disable_keyring_file", "Keep gossip keys in memory only."),
    ("dns-port", "int", "ports.dns", "Port of the DNS interface."),
    ("domain", "string", "domain", "Domain of the DNS interface."),
    (
        "enable-local-script-checks",
        "bool",
        "enable_local_script_checks",
        "Allow script checks defined in configuration files.",
    ),
    (
        "enable-script-checks",
        "bool",
        "enable_script_checks",
        "Allow script checks, including those registered over HTTP.",
    ),
    ("encrypt", "string", "encrypt", "Gossip encryption key, base64-encoded."),
    ("grpc-port", "int", "ports.grpc", "Port of the gRPC interface."),
    ("grpc-tls-port", "int", "ports.grpc_tls", "Port of the gRPC interface with TLS."),
    ("http-port", "int", "ports.http", "Port of the HTTP interface."),
    ("https-port", "int", "ports.https", "Port of the HTTPS interface."),
    ("join", "strings", "start_join", "Member to join at startup. May be given several times."),
    ("join-wan", "strings", "start_join_wan", "Member of the WAN pool to join at startup."),
    ("log-file", "string", "log_file", "Also write the log to this file, or to this directory if it ends in /."),
    ("log-format", "string", "log_format", "Log format: modern, classic or json."),
    ("log-json", "bool", "log_json", "Write the log as JSON."),
    ("log-level", "string", "log_level", "Minimum level of messages to log."),
    ("log-rotate-bytes", "int", "log_rotate_bytes", "Size at which the log file is rotated."),
    ("log-rotate-duration", "duration-text", "log_rotate_duration", "Age at which the log file is rotated."),
    ("log-rotate-max-files", "int", "log_rotate_max_files", "Number of rotated log files to keep."),
    ("max-query-time", "duration-text", "max_query_time", "Maximum timeout of a blocking query."),
    ("node", "string", "node_name", "Name of this node."),
    ("node-id", "string", "node_id", "ID of this node."),
    ("node-meta", "pairs", "node_meta", "Node metadata, as key:value. May be given several times."),
    ("non-voting-server", "bool", "read_replica", "Consul Enterprise only. This flag has no effect."),
    ("pid-file", "string", "pid_file", "File to write the process ID to."),
    ("present-version", "string", "present_version", "Consul version to report: 1.10.11, 1.16.4, 1.22 or latest."),
    (
        "primary-gateway",
        "strings",
        "primary_gateways",
        "Mesh gateway of the primary datacenter. This flag has no effect.",
    ),
    ("protocol", "int", "protocol", "Protocol version to speak."),
    ("raft-protocol", "int", "raft_protocol", "Raft protocol version."),
    ("read-replica", "bool", "read_replica", "Consul Enterprise only. This flag has no effect."),
    (
        "recursor",
        "strings",
        "recursors",
        "Upstream DNS server for names outside the Consul domain. May be given several times.",
    ),
    (
        "register-containers",
        "string",
        "register_containers",
        "Register this host's Docker containers as services. The value selects the ports to use: published or "
        "internal.",
    ),
    ("rejoin", "bool", "rejoin_after_leave", "Rejoin the cluster at startup, even if the agent previously left it."),
    ("search-network", "bool", "search_network", "Also search for known servers by name and on the local network."),
    ("retry-interval", "duration-text", "retry_interval", "Time between -retry-join attempts."),
    ("retry-interval-wan", "duration-text", "retry_interval_wan", "Time between -retry-join-wan attempts."),
    (
        "retry-join",
        "strings",
        "retry_join",
        "Member to join, or a cloud auto-join string; retried until the join succeeds.",
    ),
    ("retry-join-wan", "strings", "retry_join_wan", "Member of the WAN pool to join; retried until the join succeeds."),
    ("retry-max", "int", "retry_max", "Maximum number of -retry-join attempts; 0 means unlimited."),
    ("retry-max-wan", "int", "retry_max_wan", "Maximum number of -retry-join-wan attempts; 0 means unlimited."),
    ("segment", "string", "segment", "Consul Enterprise only. This flag has no effect."),
    (
        "serf-lan-allowed-cidrs",
        "strings",
        "serf_lan_allowed_cidrs",
        "Network (CIDR) from which LAN members are accepted.",
    ),
    ("serf-lan-bind", "string", "serf_lan", "Address to listen on for LAN gossip."),
    ("serf-lan-port", "int", "ports.serf_lan", "Port to listen on for LAN gossip."),
    (
        "serf-wan-allowed-cidrs",
        "strings",
        "serf_wan_allowed_cidrs",
        "Network (CIDR) from which WAN members are accepted.",
    ),
    ("serf-wan-bind", "string", "serf_wan", "Address to listen on for WAN gossip."),
    ("serf-wan-port", "int", "ports.serf_wan", "Port to listen on for WAN gossip."),
    ("server", "bool", "server", "Run as a server."),
    ("server-port", "int", "ports.server", "Port for server RPC."),
    ("syslog", "bool", "enable_syslog", "Also log to syslog."),
    ("ui", "bool", "ui_config.enabled", "Serve the web UI."),
    ("ui-content-path", "string", "ui_config.content_path", "URL path at which the web UI is served."),
    ("ui-dir", "string", "ui_config.dir", "Directory of a custom web UI."),
)

OBSOLETE_FLAGS = (
    "atlas",
    "atlas-token",
    "atlas-endpoint",
    "retry-join-ec2-tag-key",
    "retry-join-ec2-tag-value",
    "retry-join-ec2-region",
    "retry-join-gce-project-name",
    "retry-join-gce-zone-pattern",
    "retry-join-gce-tag-value",
    "retry-join-gce-credentials-file",
)
"""Obsolete Consul 0.5-0.7 flags that take a value.

They are ignored with a warning. `-atlas-join` is not listed because it takes no value.
"""

FLAGS = (
    *(
        Flag(name, "string" if kind == "duration-text" else kind, text, colon_pairs=True)
        for name, kind, _, text in _CONFIG_KEY_FLAGS
    ),
    Flag("config-dir", "strings", "Directory of configuration files. May be given several times.", store="paths"),
    Flag("config-file", "strings", "Configuration file. May be given several times.", store="paths"),
    Flag("config-format", "string", "Format of all files: hcl or json. Default: detected from each file name."),
    Flag("dev", "bool", "Run a standalone in-memory server for development."),
    Flag("hcl", "strings", "Configuration fragment in HCL. May be given several times."),
    Flag("init", "bool", "On first start, create a cluster with TLS, ACLs and gossip encryption."),
    Flag(
        "init-file",
        "string",
        "With -init: the init.secret from `cluster prepare`, which makes the prepared join tokens valid.",
    ),
    Flag(
        "join-token",
        "string",
        "On first start, enroll through -retry-join with this token from `cluster token`. "
        "Can also be set with PYCONSUL_JOIN_TOKEN.",
    ),
    Flag(
        "join-token-file", "string", "File that contains the join token. Can also be set with PYCONSUL_JOIN_TOKEN_FILE."
    ),
    Flag("restore", "string", "With -init: restore this backup, and become the new first server of its cluster."),
    Flag("backup-key-file", "string", "The backup.key that decrypts the -restore backup."),
    Flag(
        "skip-encrypted-ca",
        "bool",
        "With -restore, accept a snapshot whose Connect CA is encrypted although its key file is missing. The cluster "
        "then gets a new root.",
    ),
    Flag(
        "trial",
        "bool",
        "With -restore, test the restore on loopback without contacting any other machine. The agent stays in trial "
        "mode after a restart.",
    ),
    Flag("dc", "string", "", hidden=True, store="datacenter"),
    Flag("atlas-join", "bool", "", hidden=True),
    *(Flag(name, "string", "", hidden=True) for name in OBSOLETE_FLAGS),
)

_IGNORED_KEYS = ("read_replica", "primary_gateways", "segment")


def sources_from_flags(given_flags: Mapping[str, Value], environ: Mapping[str, str]) -> Sources:
    """Convert the flags to configuration keys."""
    flags: dict[str, Any] = {}
    list_flags: dict[str, Any] = {}
    warnings = [
        f"-{name} has no effect: the service that it used no longer exists"
        for name in (*OBSOLETE_FLAGS, "atlas-join")
        if name in given_flags
    ]
    for name, kind, key, _ in _CONFIG_KEY_FLAGS:
        if name not in given_flags:
            continue
        if key in _IGNORED_KEYS:
            warnings.append(f"-{name} has no effect in this agent")
            continue
        target = list_flags if kind == "strings" else flags
        *sections, leaf_key = key.split(".")
        for section in sections:
            target = target.setdefault(section, {})
        target[leaf_key] = given_flags[name]
    paths = given_flags.get("paths", [])
    fragments = given_flags.get("hcl", [])
    return Sources(
        flags=flags,
        list_flags=list_flags,
        paths=paths if isinstance(paths, list) else (),
        fragments=fragments if isinstance(fragments, list) else (),
        config_format=str(given_flags.get("config-format", "")),
        dev_mode=given_flags.get("dev") is True,
        environ=environ,
        warnings=warnings,
        init=given_flags.get("init") is True,
        init_file=_text_if_given(given_flags, "init-file"),
        restore=_text_if_given(given_flags, "restore"),
        backup_key_file=_text_if_given(given_flags, "backup-key-file"),
        skips_encrypted_ca=given_flags.get("skip-encrypted-ca") is True,
        trial=given_flags.get("trial") is True,
        join_token=_text_if_given(given_flags, "join-token"),
        join_token_file=_text_if_given(given_flags, "join-token-file"),
    )


def _text_if_given(given_flags: Mapping[str, Value], name: str) -> str | None:
    return str(given_flags[name]) if name in given_flags else None


def build_options(sources: Sources, env: Env) -> Options:
    """Build the options from these sources for this host. This runs again on each reload. Raises ConfigError."""
    return configure(sources, files=env.files, interfaces=env.interfaces.addresses(), hostname=env.hostname)


def run(context: Context, arguments: Sequence[str]) -> int:
    """Run an agent and return its exit code."""
    if arguments:
        return context.print_error(f"==> Unexpected extra arguments: [{' '.join(arguments)}]")
    preflight.require_agent_libraries()
    env = context.make_env()

    def read() -> Options:
        return build_options(sources_from_flags(context.given, context.environ), env)

    try:
        options = read()
    except ConfigError as error:
        return context.print_error(f"==> {error}")
    # Objects created at startup are long-lived, and scanning them repeatedly would cost a tenth of the startup time.
    # The agent re-enables garbage collection.
    gc.disable()
    try:
        return process.run(options, env, reread=read)
    finally:
        gc.enable()


AGENT = Command(
    "consul agent [options]",
    "Runs an agent until it is stopped. The agent runs as a client unless -server is specified.",
    run,
    FLAGS,
)
