"""The CLI entry point, which finds the requested command, imports only its module, and runs it.

`pyconsul version` should not pay the cost of importing aiohttp or asyncio. The table below therefore contains only
names and one-line descriptions, and a command's module is imported when the command runs.
"""

from __future__ import annotations

import errno
import importlib
import io
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, BinaryIO, TextIO

from pyconsul_agent.cli.command import Command, Context, without_join_tokens
from pyconsul_agent.cli.examples import EXAMPLES
from pyconsul_agent.cli.failures import NO_AGENT_ADVICE, NO_LEADER_ADVICE, Failure
from pyconsul_agent.cli.flags import HelpRequested, SetupError, UsageError, parse, with_defaults
from pyconsul_agent.errors import format_os_error
from pyconsul_agent.wire.go.gotypes import quote

PROGRAM_NAMES = ("consul", "pyconsul")
"""The names under which the program is installed. If invoked by another name, it uses the first."""
HELP_FLAGS = ("-h", "-help", "--help")
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
SELF_DIAGNOSING_COMMANDS = ("install", "upgrade", "troubleshoot")
"""The commands that give their own advice if they cannot reach the agent, or if it refuses a request."""
EXPLAIN_A_MISSING_TOKEN = ("apply", "export", "ui")


@dataclass(frozen=True, slots=True)
class Entry:
    """An entry in the command table.

    For a command, `target` is `module:NAME` under `cli.commands`. A command group has an empty `target`, and provides
    the end of its usage line.

    `old_form` is set for a group that used to be a command, and includes the flags that identify that form.
    """

    synopsis: str
    target: str = ""
    group_usage: str = ""
    help: str = ""
    old_form: tuple[str, tuple[str, ...]] | None = None


_SUBCOMMAND_USAGE = "<subcommand> [options] [args]"

COMMANDS: dict[str, Entry] = {
    "acl": Entry(
        "Manages access control",
        group_usage=_SUBCOMMAND_USAGE,
        help="Manages ACL tokens, policies, roles and auth methods.",
    ),
    "acl auth-method": Entry("Manages auth methods", group_usage=_SUBCOMMAND_USAGE, help="Auth methods verify logins."),
    "acl auth-method create": Entry("Creates an auth method", "acl.auth_methods:CREATE"),
    "acl auth-method delete": Entry("Deletes an auth method", "acl.auth_methods:DELETE"),
    "acl auth-method list": Entry("Lists auth methods", "acl.auth_methods:LIST"),
    "acl auth-method read": Entry("Shows an auth method", "acl.auth_methods:READ"),
    "acl auth-method update": Entry("Updates an auth method", "acl.auth_methods:UPDATE"),
    "acl binding-rule": Entry(
        "Manages binding rules",
        group_usage=_SUBCOMMAND_USAGE,
        help="Binding rules determine the permissions that a login receives.",
    ),
    "acl binding-rule create": Entry("Creates a binding rule", "acl.binding_rules:CREATE"),
    "acl binding-rule delete": Entry("Deletes a binding rule", "acl.binding_rules:DELETE"),
    "acl binding-rule list": Entry("Lists binding rules", "acl.binding_rules:LIST"),
    "acl binding-rule read": Entry("Shows a binding rule", "acl.binding_rules:READ"),
    "acl binding-rule update": Entry("Updates a binding rule", "acl.binding_rules:UPDATE"),
    "acl bootstrap": Entry("Creates the initial management token", "acl.tokens:BOOTSTRAP"),
    "acl policy": Entry("Manages policies", group_usage=_SUBCOMMAND_USAGE, help="A policy is a named set of rules."),
    "acl policy create": Entry("Creates a policy", "acl.policies:CREATE"),
    "acl policy delete": Entry("Deletes a policy", "acl.policies:DELETE"),
    "acl policy list": Entry("Lists policies", "acl.policies:LIST"),
    "acl policy read": Entry("Shows a policy", "acl.policies:READ"),
    "acl policy update": Entry("Updates a policy", "acl.policies:UPDATE"),
    "acl role": Entry(
        "Manages roles", group_usage=_SUBCOMMAND_USAGE, help="A role bundles policies and identities for tokens."
    ),
    "acl role create": Entry("Creates a role", "acl.roles:CREATE"),
    "acl role delete": Entry("Deletes a role", "acl.roles:DELETE"),
    "acl role list": Entry("Lists roles", "acl.roles:LIST"),
    "acl role read": Entry("Shows a role", "acl.roles:READ"),
    "acl role update": Entry("Updates a role", "acl.roles:UPDATE"),
    "acl set-agent-token": Entry("Sets a token for the agent's own use", "acl.agent_token:SET"),
    "acl templated-policy": Entry(
        "Shows templated policies",
        group_usage=_SUBCOMMAND_USAGE,
        help="Templated policies are built-in rules for common use cases.",
    ),
    "acl templated-policy list": Entry("Lists templated policies", "acl.templated_policies:LIST"),
    "acl templated-policy preview": Entry("Shows the rules of a templated policy", "acl.templated_policies:PREVIEW"),
    "acl templated-policy read": Entry("Shows a templated policy", "acl.templated_policies:READ"),
    "acl token": Entry(
        "Manages tokens", group_usage=_SUBCOMMAND_USAGE, help="A token grants requests the permissions of its policies."
    ),
    "acl token clone": Entry("Copies a token", "acl.tokens:CLONE"),
    "acl token create": Entry("Creates a token", "acl.tokens:CREATE"),
    "acl token delete": Entry("Deletes a token", "acl.tokens:DELETE"),
    "acl token list": Entry("Lists tokens", "acl.tokens:LIST"),
    "acl token read": Entry("Shows a token", "acl.tokens:READ"),
    "acl token update": Entry("Updates a token", "acl.tokens:UPDATE"),
    "acl translate-rules": Entry("Translates legacy rules", "acl.legacy:TRANSLATE"),
    "agent": Entry("Runs a Consul agent", "agent:AGENT"),
    "apply": Entry("Writes the settings in a directory to the cluster", "apply:APPLY"),
    "backup": Entry(
        "Checks backups",
        group_usage=_SUBCOMMAND_USAGE,
        help="These commands work on the backups of an enrolled cluster.",
    ),
    "backup verify": Entry("Checks that a backup can be restored", "backup:VERIFY"),
    "catalog": Entry(
        "Interact with the catalog", group_usage=_SUBCOMMAND_USAGE, help="Reads the catalog of nodes and services."
    ),
    "catalog datacenters": Entry("Lists all known datacenters", "catalog:DATACENTERS"),
    "catalog nodes": Entry("Lists all nodes in the given datacenter", "catalog:NODES"),
    "catalog services": Entry("Lists all registered services in a datacenter", "catalog:SERVICES"),
    "cluster": Entry(
        "Manages an enrolled cluster",
        group_usage=_SUBCOMMAND_USAGE,
        help="These commands manage a cluster that was created with `agent -init`.",
    ),
    "cluster prepare": Entry("Creates the files to start all machines in parallel", "cluster_prepare:PREPARE"),
    "cluster credentials": Entry(
        "Writes credentials for programs that cannot enroll", "cluster_credentials:CREDENTIALS"
    ),
    "cluster machines": Entry("Lists the enrolled machines, including offline ones", "cluster_machines:MACHINES"),
    "cluster recover": Entry("Recovers a cluster that cannot elect a leader", "cluster_recover:RECOVER"),
    "cluster remove": Entry("Removes a stolen machine and replaces its secrets", "cluster:REMOVE"),
    "cluster retire": Entry("Retires machines that are gone, and frees their names", "cluster_machines:RETIRE"),
    "cluster rotate": Entry(
        "Rotates a cluster secret", group_usage=_SUBCOMMAND_USAGE, help="Requests keep working during a rotation."
    ),
    "cluster rotate admin": Entry("Replaces admin.token", "cluster:ROTATE_ADMIN"),
    "cluster rotate backup": Entry("Replaces the backup key", "cluster_backup_key:ROTATE_BACKUP"),
    "cluster rotate ca": Entry("Replaces the agents' certificate authority", "cluster:ROTATE_CA"),
    "cluster rotate gossip": Entry("Replaces the gossip key", "cluster:ROTATE_GOSSIP"),
    "cluster takeover": Entry("Lets a restored cluster take over the surviving machines", "cluster_takeover:TAKEOVER"),
    "cluster token": Entry("Creates, lists and revokes join tokens", "cluster:TOKEN"),
    "config": Entry(
        "Interact with central configurations",
        group_usage=_SUBCOMMAND_USAGE,
        help="Manages central configuration entries.",
    ),
    "config delete": Entry("Deletes a central configuration entry", "config_entries:DELETE"),
    "config explain": Entry("Describes an agent configuration key", "config_explain:EXPLAIN"),
    "config history": Entry("Shows the versions of a central configuration entry", "history:CONFIG_HISTORY"),
    "config list": Entry("Lists central configuration entries of a kind", "config_entries:LIST"),
    "config read": Entry("Shows a central configuration entry", "config_entries:READ"),
    "config rollback": Entry("Restores an earlier version of an entry", "history:CONFIG_ROLLBACK"),
    "config write": Entry("Creates or replaces a central configuration entry", "config_entries:WRITE"),
    "configtest": Entry("Checks configuration files (old name of validate)", "validate:CONFIGTEST"),
    "connect": Entry(
        "Interact with Connect",
        group_usage=_SUBCOMMAND_USAGE,
        help="Manages certificates and proxies for the service mesh.",
    ),
    "connect ca": Entry(
        "Configures the certificate authority",
        group_usage=_SUBCOMMAND_USAGE,
        help="Manages the Connect CA. Requires connect.enabled on the servers.",
    ),
    "connect ca get-config": Entry("Shows the configuration of the CA", "connect_ca:GET_CONFIG"),
    "connect ca set-config": Entry("Replaces the configuration of the CA", "connect_ca:SET_CONFIG"),
    "connect envoy": Entry("Runs Envoy as a sidecar, or prints its bootstrap", "connect_envoy:ENVOY"),
    "connect expose": Entry("Exposes a service through an ingress gateway", "connect_expose:EXPOSE"),
    "connect proxy": Entry("Runs the built-in proxy for mutual TLS", "connect_proxy:PROXY"),
    "connect redirect-traffic": Entry(
        "Redirects a service's traffic to its transparent sidecar", "connect_redirect:REDIRECT_TRAFFIC"
    ),
    "debug": Entry("Records debugging information from an agent", "debug:DEBUG"),
    "event": Entry("Fire a new event", "event:EVENT"),
    "exec": Entry("Runs a command on many nodes", "exec:EXEC"),
    "export": Entry("Writes the cluster's settings to a directory", "export:EXPORT"),
    "force-leave": Entry('Forces a member of the cluster to enter the "left" state', "membership:FORCE_LEAVE"),
    "healthcheck": Entry("Checks whether the agent responds", "healthcheck:HEALTHCHECK"),
    "history": Entry("Shows what changed, when, and who changed it", "history:HISTORY"),
    "info": Entry("Provides debugging information for operators", "info:INFO"),
    "install": Entry("Installs the agent as a systemd service", "install:INSTALL"),
    "intention": Entry(
        "Interact with Connect service intentions",
        group_usage=_SUBCOMMAND_USAGE,
        help="Manages which services may connect. Requires connect.enabled on the servers.",
    ),
    "intention check": Entry("Checks whether a connection would be allowed", "intentions:CHECK"),
    "intention create": Entry("Creates intentions for service connections", "intentions:CREATE"),
    "intention delete": Entry("Deletes an intention", "intentions:DELETE"),
    "intention get": Entry("Shows an intention", "intentions:GET"),
    "intention list": Entry("Lists all intentions", "intentions:LIST"),
    "intention match": Entry("Shows intentions that apply to a service", "intentions:MATCH"),
    "join": Entry("Tell Consul agent to join cluster", "membership:JOIN"),
    "keygen": Entry("Generates a new encryption key", "keygen:KEYGEN"),
    "keyring": Entry("Manages gossip layer encryption keys", "keyring:KEYRING"),
    "kv": Entry(
        "Interact with the key-value store", group_usage=_SUBCOMMAND_USAGE, help="Reads and writes the key-value store."
    ),
    "kv delete": Entry("Removes data from the KV store", "kv:DELETE"),
    "kv export": Entry("Exports a tree from the KV store as JSON", "kv:EXPORT"),
    "kv forget": Entry("Erases the earlier values of a key from all journals", "history:KV_FORGET"),
    "kv get": Entry("Retrieves or lists data from the KV store", "kv:GET"),
    "kv history": Entry("Shows the versions of a key", "history:KV_HISTORY"),
    "kv import": Entry("Imports a tree stored as JSON to the KV store", "kv_import:IMPORT"),
    "kv keep": Entry("Shows or sets which earlier values the servers keep", "kv_keep:KEEP"),
    "kv put": Entry("Sets or updates data in the KV store", "kv:PUT"),
    "kv rollback": Entry("Restores an earlier version of a key or a tree", "history:KV_ROLLBACK"),
    "leave": Entry("Gracefully leaves the Consul cluster and shuts down", "membership:LEAVE"),
    "lock": Entry("Runs a command while holding a lock", "lock:LOCK"),
    "login": Entry("Exchanges a credential for a token", "acl.login:LOGIN"),
    "logout": Entry("Deletes a token created by login", "acl.login:LOGOUT"),
    "maint": Entry("Controls maintenance mode for a node or service", "maint:MAINT"),
    "members": Entry("Lists the members of a Consul cluster", "members:MEMBERS"),
    "migrate": Entry(
        "Prepares a migration from a Consul cluster",
        group_usage=_SUBCOMMAND_USAGE,
        help="Prepares a migration from Consul.",
    ),
    "migrate check": Entry("Lists what would stop working after the migration", "migrate:CHECK"),
    "monitor": Entry("Stream logs from a Consul agent", "monitor:MONITOR"),
    "notify": Entry(
        "Tests notifications and dismisses problems",
        group_usage=_SUBCOMMAND_USAGE,
        help="Servers send notifications about failures.",
    ),
    "notify dismiss": Entry("Stops reporting a missing service", "notify:DISMISS"),
    "notify test": Entry("Sends a test message to each receiver", "notify:TEST"),
    "operator": Entry(
        "Provides cluster-level tools for Consul operators",
        group_usage="<subcommand> [options]",
        help="Tools for cluster operators: Raft peers and autopilot.",
    ),
    "operator autopilot": Entry(
        "Shows and changes autopilot's settings",
        group_usage=_SUBCOMMAND_USAGE,
        help="Manages autopilot's settings and shows its view of server health.",
    ),
    "operator autopilot get-config": Entry("Display the current Autopilot configuration", "autopilot:GET"),
    "operator autopilot set-config": Entry("Changes the Autopilot configuration", "autopilot:SET"),
    "operator autopilot state": Entry("Shows how Autopilot sees the servers", "autopilot:STATE"),
    "operator raft": Entry(
        "Provides cluster-level tools for Consul operators",
        group_usage="<subcommand> [options]",
        help="Lists and changes the Raft peers.",
        old_form=("operator:RAFT", ("-list-peers", "-remove-peer")),
    ),
    "operator raft list-peers": Entry("Display the current Raft peer configuration", "operator:LIST_PEERS"),
    "operator raft remove-peer": Entry("Remove a Consul server from the Raft configuration", "operator:REMOVE_PEER"),
    "operator raft transfer-leader": Entry("Transfers leadership to another server", "operator:TRANSFER_LEADER"),
    "operator recover": Entry("Recovers from lost quorum with the surviving servers", "recover:RECOVER"),
    "operator usage": Entry(
        "Shows catalog usage", group_usage=_SUBCOMMAND_USAGE, help="Reports the size of the catalog."
    ),
    "operator usage instances": Entry("Counts nodes, services and their instances", "usage:INSTANCES"),
    "peering": Entry(
        "Connects this cluster with others", group_usage=_SUBCOMMAND_USAGE, help="Peers share exported services."
    ),
    "peering delete": Entry("Deletes a peering", "peering:DELETE"),
    "peering establish": Entry("Peers with the cluster that generated a token", "peering:ESTABLISH"),
    "peering generate-token": Entry("Prints a peering token for another cluster", "peering:GENERATE_TOKEN"),
    "peering list": Entry("Lists the peerings with their state", "peering:LIST"),
    "peering read": Entry("Shows a peering", "peering:READ"),
    "reload": Entry("Triggers the agent to reload configuration files", "membership:RELOAD"),
    "rtt": Entry("Estimates the round-trip time between nodes", "rtt:RTT"),
    "services": Entry(
        "Interact with services",
        group_usage=_SUBCOMMAND_USAGE,
        help="Manages the services registered with the local agent.",
    ),
    "services deregister": Entry("Deregisters services from the local agent", "services:DEREGISTER"),
    "services export": Entry("Exports a service to cluster peers", "peering:EXPORT"),
    "services exported-services": Entry("Lists the exported services", "peering:EXPORTS"),
    "services register": Entry("Registers services with the local agent", "services:REGISTER"),
    "snapshot": Entry(
        "Saves, restores and inspects snapshots of Consul server state",
        group_usage=_SUBCOMMAND_USAGE,
        help="Saves, restores and inspects the state of the servers, for disaster recovery.",
    ),
    "snapshot agent": Entry("Saves snapshots at an interval and keeps the newest", "snapshot_agent:SNAPSHOT_AGENT"),
    "snapshot decode": Entry("Prints the records of a snapshot file as JSON", "snapshot:DECODE"),
    "snapshot decrypt": Entry("Decrypts a backup into an ordinary snapshot archive", "snapshot:DECRYPT"),
    "snapshot inspect": Entry("Displays information about a Consul snapshot file", "snapshot:INSPECT"),
    "snapshot restore": Entry("Restores snapshot of Consul server state", "snapshot:RESTORE"),
    "snapshot save": Entry("Saves snapshot of Consul server state", "snapshot:SAVE"),
    "status": Entry("Shows the leader, the findings and the failing instances", "status:STATUS"),
    "tls": Entry(
        "Creates TLS files for agents",
        group_usage="<subcommand> <subcommand> [options]",
        help="Creates a CA and certificates for agents. Does not need an agent.",
    ),
    "tls ca": Entry(
        "Manages the certificate authority for agents",
        group_usage="<subcommand> [options] filename-prefix",
        help="Creates a certificate authority for agents.",
    ),
    "tls ca create": Entry("Creates a certificate authority", "tls:CA_CREATE"),
    "tls cert": Entry(
        "Manages agent certificates",
        group_usage="<subcommand> [options] [filename-prefix]",
        help="Creates certificates for agents and the command line.",
    ),
    "tls cert create": Entry("Creates a certificate", "tls:CERT_CREATE"),
    "tls quickstart": Entry("Creates all the files for a cluster with TLS", "tls_quickstart:QUICKSTART"),
    "troubleshoot": Entry("Diagnoses problems with the agent and its cluster", "troubleshoot:TROUBLESHOOT"),
    "troubleshoot ports": Entry("Checks which TCP ports of a host are open", "ports:PORTS"),
    "troubleshoot proxy": Entry("Checks an Envoy's path to one of its upstreams", "troubleshoot_proxy:PROXY"),
    "troubleshoot upstreams": Entry("Lists an Envoy proxy's upstreams", "troubleshoot_proxy:UPSTREAMS"),
    "ui": Entry("Prints a login URL for the web interface", "ui:UI"),
    "upgrade": Entry("Upgrades or rolls back this machine's service", "upgrade:UPGRADE"),
    "validate": Entry("Validate config files/directories", "validate:VALIDATE"),
    "version": Entry("Prints the Consul version", "version:VERSION_COMMAND"),
    "watch": Entry("Watches cluster data for changes", "watch:WATCH"),
}

HELP_SECTIONS = {
    "Run an agent": "agent validate reload install upgrade version",
    "Inspect the cluster": "status ui members catalog history troubleshoot monitor",
    "Manage services": "services maint intention connect config peering",
    "Store and coordinate": "kv lock watch event exec export apply",
    "Manage machines": "cluster join leave force-leave operator snapshot notify migrate",
    "Secure the cluster": "acl login logout tls keygen keyring",
}
"""The sections of the top-level help. A command that is in none of them is listed under "Other commands"."""


def main(
    arguments: Sequence[str] | None = None,
    *,
    out: TextIO | None = None,
    err: TextIO | None = None,
    stdin: BinaryIO | None = None,
    environ: Mapping[str, str] | None = None,
    make_env: Callable[[], Any] | None = None,
) -> int:
    """Run one command and return its exit code. All of its dependencies can be injected, as the tests do."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # Values may be arbitrary bytes. Undecodable input is written back unchanged, regardless of the locale.
            stream.reconfigure(encoding="utf-8", errors="surrogateescape")
    context = Context(
        out=out or sys.stdout,
        err=err or sys.stderr,
        stdin=stdin or sys.stdin.buffer,
        environ=os.environ if environ is None else environ,
        make_env=make_env or _real_env,
    )
    argv = list(sys.argv[1:] if arguments is None else arguments)
    try:
        exit_code = _dispatch(context, argv, _program())
        sys.stdout.flush()
        return exit_code
    except BrokenPipeError:
        # The reader of the output has gone (`| head`), so print nothing more, not even at exit.
        _discard_output()
        return 1
    except OSError as error:
        if error.filename is None and error.errno in DISK_FULL_ERRNOS:  # code that writes to its own file sets the name
            error.filename = "standard output"
            _discard_output()
        return context.print_error(f"Error: {format_os_error(error)}")
    except ModuleNotFoundError as error:
        from pyconsul_agent.api.extras import missing_dependency_message

        return context.print_error(f"Error: {missing_dependency_message('this command', error)}")
    except KeyboardInterrupt:
        return 130


def _discard_output() -> None:
    """Discard buffered output, so that flushing it at exit does not fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _handle_completion(context: Context, argv: list[str]) -> int | None:
    """Handle a shell completion request and return the exit code, or None for an ordinary run."""
    line = context.environ.get("COMP_LINE")
    is_setup_request = bool(argv) and argv[0].lstrip("-") in ("autocomplete-install", "autocomplete-uninstall")
    if line is None and not (is_setup_request and argv[0].startswith("-")):
        return None
    from pyconsul_agent.cli import completion

    if line is None:
        return completion.update_shell_setup(
            argv, context.environ, os.path.abspath(sys.argv[0]), context.out, context.err
        )
    cursor_position = context.environ.get(completion.POINT_VARIABLE, "")
    line_before_cursor = line[: int(cursor_position)] if cursor_position.isdigit() else line
    for word in completion.completions_for(line_before_cursor, list(COMMANDS), _flags_of):
        context.print_line(word)
    return 0


def _flags_of(name: str) -> list[str]:
    if not name:
        return ["autocomplete-install", "autocomplete-uninstall", "help", "version"]
    entry = COMMANDS[name]
    flag_names = [flag.name for flag in load(entry).all_flags() if not flag.hidden] if entry.target else []
    return [*flag_names, "help"]


def _program() -> str:
    """Return the name by which the user invoked the program."""
    name = os.path.basename(sys.argv[0])
    return name if name in PROGRAM_NAMES else PROGRAM_NAMES[0]


def _dispatch(context: Context, argv: list[str], program: str) -> int:
    completion_code = _handle_completion(context, argv)
    if completion_code is not None:
        return completion_code
    if argv and argv[0] in ("-v", "-version", "--version"):
        argv = ["version", *argv[1:]]
    if argv and argv[0] in (*HELP_FLAGS, "help"):
        topic, _ = _find_command(argv[1:])
        if not topic:
            context.out.write(_top_usage(program))
            return 0
        argv = [*topic.split(), "-help"]
    name, remaining_args = _find_command(argv)
    if not name:
        context.err.write(_missing_command_message(_top_usage(program).removesuffix("\n"), program, "", argv))
        return 127
    entry = COMMANDS[name]
    if entry.old_form and remaining_args:
        old_target, old_flags = entry.old_form
        if remaining_args[0].replace("--", "-", 1).startswith(old_flags):
            entry = Entry(entry.synopsis, old_target)
    if not entry.target:
        return _print_group_usage(context, entry, remaining_args, program, name)
    command = load(entry)
    if name != "agent" and signal.getsignal(signal.SIGINT) is signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # some commands handle Ctrl-C themselves
    return _run(context, command, remaining_args, program, name)


def _print_group_usage(context: Context, entry: Entry, arguments: Sequence[str], program: str, name: str) -> int:
    """Handle a group of commands, such as `acl`, that was run without one of its subcommands."""
    usage = _group_usage(program, name, entry)
    if arguments and arguments[0] in HELP_FLAGS:
        context.out.write(usage)
        return 0
    context.err.write(_missing_command_message(usage, program, name, arguments))
    return 1


def load(entry: Entry) -> Command:
    """Import an entry's module and return its command."""
    module, _, attribute = entry.target.partition(":")
    command = getattr(importlib.import_module(f"pyconsul_agent.cli.commands.{module}"), attribute)
    assert isinstance(command, Command)
    return command


def _run(context: Context, command: Command, arguments: Sequence[str], program: str, name: str) -> int:
    """Parse a command's flags, run it, and return its exit code."""
    example = f"{name} {EXAMPLES[name]}".strip() if name in EXAMPLES else ""
    context.program = program
    context.usage = command.usage_text(program, example)
    context.flag_hint = lambda flag: command.usage_hint(f"{program} {name}", flag)
    flags = command.all_flags()
    try:
        context.given, remaining_args = parse(flags, arguments)
        unparsed_words = [] if command.runs_program else _before_double_dash(arguments, remaining_args)
        if any(word in HELP_FLAGS for word in unparsed_words):
            raise HelpRequested
        if command.flags_follow and remaining_args:
            flags_start = _first_flag_position(remaining_args)
            trailing_flags, trailing_args = parse(flags, remaining_args[flags_start:])
            remaining_args = [*remaining_args[:flags_start], *trailing_args]
            context.given = {**context.given, **trailing_flags}
    except HelpRequested:
        context.out.write(context.usage)
        return 0
    except UsageError as error:
        context.err.write(f"{without_join_tokens(str(error))}\n{context.flag_hint(error.flag)}")
        return 1
    context.values = with_defaults(flags, context.given)
    try:
        exit_code = command.run(context, remaining_args)
    except Failure as failure:
        exit_code = context.print_error(str(failure))
    except SetupError as error:
        return context.print_error(f"Error connecting to Consul agent: {error}")
    if exit_code and name not in SELF_DIAGNOSING_COMMANDS:
        _print_advice(context, name)
    if exit_code and not command.flags_follow:
        _warn_of_misplaced_flag(context, {flag.name for flag in flags}, unparsed_words)
    return exit_code


def _first_flag_position(arguments: Sequence[str]) -> int:
    """Return the position of the first flag after the first argument, or the number of arguments if there is none."""
    for position in range(1, len(arguments)):
        if arguments[position].startswith("-"):
            return position
    return len(arguments)


def _warn_of_misplaced_flag(context: Context, flag_names: set[str], unparsed_words: Sequence[str]) -> None:
    """Point out the first of the command's flags that was taken for an argument."""
    for word in unparsed_words:
        flag = word.partition("=")[0]
        if flag.startswith("-") and flag.lstrip("-") in flag_names:
            context.print_error(f"Flags must come before arguments: move {flag} before the first argument.")
            return


def _print_advice(context: Context, name: str) -> None:
    """Say what to do if a failed command's last request lacked an agent, a leader or a token."""
    # compat: Consul prints only the error.
    if context.contact.has_failed:
        context.print_error(NO_AGENT_ADVICE)
    elif context.contact.lacks_leader:
        context.print_error(NO_LEADER_ADVICE)
    elif context.contact.lacks_token and name not in EXPLAIN_A_MISSING_TOKEN:
        _print_token_advice(context)


def _print_token_advice(context: Context) -> None:
    """Say how to pass a token. The command does not use admin.token itself: that would give scripts full access."""
    from pyconsul_agent.cli.listings import ANONYMOUS_ADVICE
    from pyconsul_agent.cli.recovery_token import local_admin_token_file

    if path := local_admin_token_file(context.api()):
        context.print_error(
            f"No token was given. To use this server's management token, pass -token-file={path} or set "
            "CONSUL_HTTP_TOKEN_FILE."
        )
    elif context.err.isatty():  # a denial is routine in scripts, so they see only what Consul prints
        context.print_error(ANONYMOUS_ADVICE)


def _before_double_dash(arguments: Sequence[str], remaining_args: Sequence[str]) -> Sequence[str]:
    """Return the unparsed arguments that come before any `--`."""
    if "--" in arguments:
        return arguments[len(arguments) - len(remaining_args) : arguments.index("--")]
    return list(remaining_args)


def _find_command(argv: Sequence[str]) -> tuple[str, list[str]]:
    """Return the longest command name that the words start with, and the remaining words."""
    name = ""
    word_count = 0
    for count in range(1, len(argv) + 1):
        candidate = " ".join(argv[:count])
        if candidate not in COMMANDS:
            break
        name = candidate
        word_count = count
    return name, list(argv[word_count:])


def _format_command_list(names: Sequence[str], aligned_with: Sequence[str] = ()) -> str:
    width = max(len(name.split()[-1]) for name in (*names, *aligned_with))
    return "".join(f"    {name.split()[-1]:<{width}}    {COMMANDS[name].synopsis}\n" for name in names)


def _list_subcommands(group: str) -> list[str]:
    """Return the commands in a group, or the top-level commands if `group` is empty."""
    prefix = f"{group} " if group else ""
    return sorted(name for name in COMMANDS if name.startswith(prefix) and " " not in name.removeprefix(prefix))


def _missing_command_message(usage: str, program: str, group: str, argv: Sequence[str]) -> str:
    """Return the whole usage if no command was given, or else its first line and the names of similar commands."""
    if not argv:
        return usage
    from difflib import get_close_matches

    suggestions = get_close_matches(argv[0], [name.split()[-1] for name in _list_subcommands(group)])
    parent = f"{program} {group}".strip()
    hint = f"Did you mean {' or '.join(suggestions)}?" if suggestions else f"`{parent} -help` lists the commands."
    command_text = without_join_tokens(f"{parent} {argv[0]}")
    return f"{usage.splitlines()[0]}\n\nThere is no command {quote(command_text)}. {hint}\n"


def _top_usage(program: str) -> str:
    names = _list_subcommands("")
    sections = {task: commands.split() for task, commands in HELP_SECTIONS.items()}
    sections["Other commands"] = sorted(set(names).difference(*sections.values()))
    return (
        f"Usage: {program} [--version] [--help] <command> [<args>]\n\n"
        f"To try it out, run `{program} agent -dev`, and then `{program} status` in another terminal.\n\n"
        + "".join(f"{task}:\n{_format_command_list(commands, names)}\n" for task, commands in sections.items())
    )


def _group_usage(program: str, name: str, entry: Entry) -> str:
    names = _list_subcommands(name)
    return (
        f"Usage: {program} {name} {entry.group_usage}\n\n  {entry.help}\n\nSubcommands:\n{_format_command_list(names)}"
    )


def _real_env() -> Any:
    """Return the real operating system environment, which is imported only for commands that need it."""
    return importlib.import_module("pyconsul_agent.env.real").real_env()


if __name__ == "__main__":
    sys.exit(main())
