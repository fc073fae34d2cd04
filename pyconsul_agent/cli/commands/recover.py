"""`operator recover`: continues with the surviving servers after a majority is permanently lost."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime

from pyconsul_agent.aio.log import Log
from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.tables import columnize
from pyconsul_agent.env.base import Env
from pyconsul_agent.env.package_files import pin_program
from pyconsul_agent.errors import ConsulError, format_os_error
from pyconsul_agent.ops.cluster.recovery.stopped_server import Survivor, have_quorum, inspect_data_dir, request_recovery
from pyconsul_agent.primitives.hostport import split
from pyconsul_agent.structs.recovery import DataCopy
from pyconsul_agent.telemetry.logging import LogStream, parse_level

UNDONE_REMOVALS_NOTICE = (
    "Any `cluster remove` or `cluster rotate` among the lost writes is undone: repeat it afterwards."
)


@contextlib.contextmanager
def become_directory_owner(path: str) -> Iterator[None]:
    """If running as root, switch to the directory's owner, so that the agent can use the new files. Raises OSError."""
    dir_stat = os.stat(path)
    if os.geteuid() != 0 or dir_stat.st_uid == 0:
        yield
        return
    pin_program()  # the owner may be unable to read the modules that are first used below
    group = os.getegid()
    os.setegid(dir_stat.st_gid)
    os.seteuid(dir_stat.st_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)


def run(context: Context, arguments: Sequence[str]) -> int:
    """Show the surviving servers, ask for confirmation, and write their recovery requests.

    Return 0 if all were written.
    """
    if not arguments:
        return context.print_error("Missing DATA_DIR argument: the data directory of each surviving server")
    env = context.make_env()
    assert isinstance(env, Env)
    other_peers = context.flag_pairs("peer")
    try:
        survivors = [_examine_data_dir(context, env, path) for path in arguments]
    except (ConsulError, OSError) as error:
        reason = format_os_error(error) if isinstance(error, OSError) else error
        return context.print_error(f"Error reading a data directory: {reason}. Pass the directories of stopped servers")
    best_survivor = max(survivors, key=lambda survivor: survivor.progress)
    _show_survivors(context, survivors, best_survivor, compared_all=not other_peers)
    if refusal := _refusal_reason(survivors, best_survivor, other_peers):
        return context.print_error(refusal)
    servers = {survivor.node_id: survivor.address for survivor in survivors} | dict(other_peers)
    if refusal := _address_problem(servers):
        return context.print_error(refusal)
    lost_servers = [f"{address} ({name})" for name, address in best_survivor.voters.items() if name not in servers]
    context.print_line(f"\nLost servers: {', '.join(lost_servers) or 'none'}. Data stored only on them is lost.")
    context.print_line(f"Kept: all writes up to {describe_extent(best_survivor.log)}, from {best_survivor.data_dir}.")
    if best_survivor.node_id not in best_survivor.voters:
        context.print_line("That server had left or had no vote, so the cluster may have accepted later writes.")
        context.print_line("Continue only if the lost servers are gone for good. Otherwise, just start them.")
    if best_survivor.is_enrolled:
        context.print_line(UNDONE_REMOVALS_NOTICE)
        context.print_line("If they come back, start them one at a time: together they could form a second cluster.")
    else:
        context.print_line("They must never start again with their old data.")
    context.print_line("After this command, start the surviving servers in any order. Once all of them are running,")
    context.print_line(
        "the one with the most data becomes the leader. To continue without a server, run this again and omit it."
    )
    if not context.on("yes") and not ask_confirmation(context):
        return context.print_error("Nothing was changed")
    for candidate in survivors:
        try:
            with become_directory_owner(candidate.data_dir):
                request_recovery(env, candidate.data_dir, servers)
        except OSError as error:
            return context.print_error(f"Error writing to {candidate.data_dir}: {format_os_error(error)}")
    context.print_line(f"Recovery prepared for {len(survivors)} server{'s' if len(survivors) > 1 else ''}")
    if best_survivor.is_enrolled:
        context.print_line(
            "When the servers have a leader, run `cluster takeover`. Then run `cluster retire` for each lost server, "
            "or `cluster remove` if its disk may still exist."
        )
    return 0


def warnings_log(context: Context, env: Env) -> Log:
    """Return a log that prints warnings and errors to stderr."""
    level = parse_level("warn")
    assert level is not None

    def write(text: str) -> None:
        context.err.write(text)

    return LogStream(write=write, wall_ns=env.clock.wall_ns, format="modern", level=level).logger()


def _examine_data_dir(context: Context, env: Env, path: str) -> Survivor:
    async def look() -> Survivor:
        try:
            return await inspect_data_dir(env, path.rstrip("/") or "/", warnings_log(context, env))
        finally:
            await env.blocking.close()

    with become_directory_owner(path):
        return asyncio.run(look())


def _show_survivors(
    context: Context, survivors: Sequence[Survivor], best_survivor: Survivor, *, compared_all: bool
) -> None:
    rows = [["Data directory", "ID", "Address", "Term", "Index", ""]]
    if not compared_all:
        best_label = "not compared with -peer"
    elif len(survivors) > 1:
        best_label = "most data"
    else:
        best_label = "not compared"
    for candidate in survivors:
        word = "behind" if candidate.progress < best_survivor.progress else best_label
        rows.append(
            [
                candidate.data_dir,
                candidate.node_id,
                candidate.address or "-",
                str(candidate.last_term),
                str(candidate.last_index),
                word,
            ]
        )
    context.print_line(columnize(rows))
    for survivor in survivors:
        if not survivor.is_complete and survivor.reached:
            context.print_line(
                f"The log in {survivor.data_dir} is damaged. It is readable up to index {survivor.last_index}, "
                f"and had reached index {survivor.reached}."
            )


def _refusal_reason(
    survivors: Sequence[Survivor], best_survivor: Survivor, other_servers: Mapping[str, str]
) -> str | None:
    """Return why the recovery must not proceed, or None if it is safe."""
    names = [candidate.node_id for candidate in survivors]
    if len(set(names)) < len(names):
        return "Two of these directories have the same node ID, so one is a copy. Specify only the one that ran last"
    if empty_dirs := [candidate.data_dir for candidate in survivors if candidate.reached and not candidate.last_index]:
        return f"No part of the log is readable in {', '.join(empty_dirs)}. Use another server, or restore a backup"
    if new_dirs := [candidate.data_dir for candidate in survivors if not candidate.last_index]:
        return f"These servers have no data: {', '.join(new_dirs)}. Omit them; they can join as new servers"
    for name, address in other_servers.items():
        if name not in names and all(name not in candidate.addresses for candidate in survivors):
            return (
                f"-peer {name} is not a server according to these directories. "
                f"Known servers: {', '.join(best_survivor.addresses)}"
            )
        if not _is_address(address):
            return f'-peer {name}: "{address}" is not of the form IP:port'
    surviving_voters = {*names, *other_servers} & best_survivor.voters.keys()
    if have_quorum(best_survivor.voters, survivors, other_servers) and not any(
        candidate.recovering for candidate in survivors
    ):
        return (
            f"{len(surviving_voters)} of {len(best_survivor.voters)} voters are left, "
            "which is a quorum: just start them, "
            "and nothing is lost"
        )
    return None


def _address_problem(servers: Mapping[str, str]) -> str | None:
    """Return why these addresses, by ID, cannot form a Raft configuration, or None."""
    addresses = list(servers.values())
    for name, address in servers.items():
        advice = f"Give its next address with -peer={name}=IP:port"
        if not address:
            return f"The address of {name} is not recorded. {advice}"
        if addresses.count(address) > 1:  # a container can inherit the address of one that left
            return f"Another server has the last address of {name}, {address}. {advice}"
    return None


def describe_extent(data_copy: DataCopy) -> str:
    """Return the index and the time at which a log or backup ends."""
    if not data_copy.index:
        return "-"
    if not data_copy.written_s:
        return f"index {data_copy.index}"
    return f"index {data_copy.index} ({datetime.fromtimestamp(data_copy.written_s, UTC):%Y-%m-%d %H:%M:%S} UTC)"


def _is_address(text: str) -> bool:
    host, port = split(text)
    return bool(host) and port.isdecimal() and 0 < int(port) < 1 << 16


def ask_confirmation(context: Context) -> bool:
    """Ask the operator for confirmation."""
    context.out.write('Type "yes" to continue: ')
    context.out.flush()
    return context.stdin.readline().decode("utf-8", "replace").strip().lower() == "yes"


RECOVER = Command(
    "consul operator recover [options] DATA_DIR...",
    "Recovers the cluster from the surviving servers after quorum is permanently lost. Stop all of them and pass "
    "each one's data directory. The command shows which has the most data and asks for confirmation. The servers "
    "form a new cluster once all of them are running. For survivors on other hosts, use -peer and run the same "
    "command there.",
    run,
    (
        Flag(
            "peer", "pairs", "A surviving server on another host, as NODE_ID=IP:port. Can be specified multiple times."
        ),
        Flag("yes", "bool", "Do not ask for confirmation."),
    ),
)
