"""`export`: writes a cluster's keys, config entries, policies and roles as the files that `apply` reads."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

from pyconsul_agent.cli.command import CONNECTION, SERVER_FLAGS, Command, Context
from pyconsul_agent.cli.commands.apply import NO_TOKEN, reading_cluster, refuse
from pyconsul_agent.cli.commands.config_entries import KINDS
from pyconsul_agent.cli.diffs import printable
from pyconsul_agent.cli.failures import Failure, at_most, opening
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API
from pyconsul_agent.cli.rights import allowed, may_read_all
from pyconsul_agent.cli.settings import access, cluster, entries
from pyconsul_agent.cli.settings.directory import (
    CONFIG,
    INCOMPLETE,
    KV,
    POLICIES,
    ROLES,
    SECTIONS,
    Directory,
    read_directory,
    remove_file,
    write_file,
)
from pyconsul_agent.cli.settings.keys import value_of
from pyconsul_agent.cli.settings.paths import unwritable
from pyconsul_agent.cli.settings.steps import json_file
from pyconsul_agent.cli.terminal import Progress
from pyconsul_agent.errors import reason_of

INCOMPLETE_TEXT = b"This export is partial or was interrupted. `apply -prune` is refused while this file exists.\n"


@dataclass
class Export:
    """The result of an export: the files to write, keyed by relative path, and the settings that were skipped."""

    files: dict[str, bytes] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    skipped: int = 0
    spared: set[str] = field(default_factory=set)
    """The paths of settings that exist, but are skipped for now. Their files are neither written nor removed."""

    def add(self, section: str, kind: str, files: dict[str, bytes]) -> None:
        """Add the files of a section, except those whose names cannot be written."""
        problems = unwritable(files)
        self.files |= {f"{section}/{name}": data for name, data in files.items() if name not in problems}
        for name, problem in sorted(problems.items()):
            self.skip(f"{kind} {name}", f"it cannot be used as a file name, because {problem}")

    def skip(self, what: str, reason: str) -> None:
        """Record that a setting was not exported, and why."""
        self.skipped += 1
        self.notes.append(f"Skipped {what}: {reason}")


def run_export(context: Context, arguments: Sequence[str]) -> int:
    """Update a directory to match the cluster's settings."""
    if not arguments or not arguments[0]:
        return context.complain("Error! Missing DIR argument")
    at_most(arguments, 1, "Error! ")
    root, api, export = Path(arguments[0]), context.api(), Export()
    with opening("Error! Cannot "):
        directory = read_directory(root) if root.exists() else Directory(root)
    # Files that are not settings must not be replaced or removed, so every existing file has to be valid.
    errors = list(directory.errors)
    entry_files, access_files = entries.read_files(directory, errors), access.read_files(directory, errors)
    if errors:
        return refuse(context, errors)
    with reading_cluster(api):
        hidden = _hidden(api)
        gaps = [f"The token may not read all {what}" for what in hidden]
        if hidden and not context.on("partial"):
            advice = "Use another token, or pass -partial to export only the settings that this token can read"
            return refuse(context, [*gaps, advice if api.connection.token else NO_TOKEN])
        _add_keys(api, export)
        _add_entries(api, entry_files, export)
        if "policies and roles" not in hidden:
            _add_access(api, access_files, export)
    context.err.writelines(f"{printable(note)}\n" for note in export.notes + gaps)
    try:
        _write(context, directory, export, is_partial=bool(hidden))
    except OSError as error:
        raise Failure(f"Error! The export is incomplete: {printable(reason_of(error))}") from None
    counts = ", ".join(f"{sum(name.startswith(f'{each}/') for name in export.files)} in {each}/" for each in SECTIONS)
    skipped = f"; {export.skipped} skipped" if export.skipped else ""
    context.say(f"{'Partial export' if hidden else 'Exported'} to {root}: {counts}{skipped}.")
    return 0


def _hidden(api: API) -> list[str]:
    """Return the kinds of settings that the token cannot read in full."""
    sees = {
        "keys": may_read_all(api, "key"),
        "config entries": all(cluster.sees_all_entries(api, kind) for kind in KINDS),
        "policies and roles": allowed(api, [("acl", "", "read")])[0],
    }
    return [what for what, sees_all in sees.items() if not sees_all]


def _add_keys(api: API, export: Export) -> None:
    # Read the expiries twice, so that a key that is written or expires in between is not mistaken for a permanent key.
    expiring = cluster.expiring_keys(api)
    stored, values = cluster.read_keys(api, [""]), {}
    expiring |= cluster.expiring_keys(api)
    for key, pair in stored.items():
        if reason := cluster.runtime_use(pair, expiring):
            export.skip(f"key {key}", reason)
            export.spared.add(f"{KV}/{key}")
            continue
        values[key] = value_of(pair)
        if pair["Flags"]:
            export.notes.append(f"The flags of key {key} ({pair['Flags']}) are not exported")
    export.add(KV, "key", values)


def _add_entries(api: API, existing: entries.Written, export: Export) -> None:
    """Add the config entries. A file that already describes its entry is kept, with its name and its comments."""
    files = {}
    for stored in cluster.read_entries(api):
        file, document = existing.get(entries.identity(stored), (None, {}))
        if file is not None and entries.is_same(document, stored):
            files[file.name] = file.data
        elif entries.has_hidden_key(stored):
            export.skip(f"config entry {stored['Kind']}/{stored['Name']}", "the token may not read its private key")
            if file is not None:
                export.spared.add(f"{CONFIG}/{file.name}")
        else:
            name = f"{stored['Kind']}/{quote(stored['Name'], safe='', errors='replace')}.json"
            files[name] = json_file(entries.exported(stored))
    export.add(CONFIG, "config entry", files)


def _add_access(api: API, existing: access.AccessFiles, export: Export) -> None:
    if (policies := cluster.read_policies(api)) is None:
        return
    files = {}
    for policy in (each for each in policies if not cluster.is_builtin(each)):
        file, written = existing.policies.get(policy["Name"].lower(), (None, {}))
        if file is not None and (written["Name"], written["Rules"]) == (policy["Name"], access.plain_rules(policy)):
            files[file.name] = file.data
        else:
            files[f"{policy['Name']}.hcl"] = policy["Rules"].encode(errors="replace")
        if meta := access.policy_meta(policy):
            files[policy["Name"] + access.META_SUFFIX] = json_file(meta)
    export.add(POLICIES, "policy", files)
    files = {}
    for role in map(access.stored_role, cluster.read_roles(api)):
        file, written = existing.roles.get(role["Name"].lower(), (None, {}))
        if file is not None and written == role:
            files[file.name] = file.data
        else:
            files[f"{role['Name']}.json"] = json_file(role)
    export.add(ROLES, "role", files)


def _write(context: Context, directory: Directory, export: Export, *, is_partial: bool) -> None:
    """Write the files that differ, and remove those of settings that no longer exist. Raises OSError and Failure."""
    root = directory.root
    present = {f"{section}/{file.name}": file.data for section in SECTIONS for file in directory.files[section]}
    outdated = sorted(present.keys() - export.files.keys() - export.spared)
    if is_partial and outdated:
        raise Failure(
            f"Error! Nothing was written: {printable(str(root / outdated[0]))} may belong to a setting that the token "
            "cannot read. Export to an empty directory."
        )
    if outdated and len(outdated) == len(present) and not context.on("force"):
        raise Failure(
            f"Error! Nothing was written: no file in {printable(str(root))} is named after a setting of this cluster, "
            f"so the export would remove all of them, such as {printable(outdated[0])}. Check the directory and the "
            "agent's address. To remove them, pass -force."
        )
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_file(root, INCOMPLETE, INCOMPLETE_TEXT)
    for name in outdated:
        remove_file(root, name)
        context.say(f"Removed {printable(str(root / name))}")
    with Progress(context.err, "Exporting", len(export.files), unit="files") as progress:
        for name, data in export.files.items():
            if present.get(name) != data:
                write_file(root, name, data)
                if name in present:
                    context.say(f"Replaced {printable(str(root / name))}")
            progress.add(1)
    (root / KV).mkdir(exist_ok=True)  # so that `apply` accepts the export of an empty cluster
    if not is_partial:
        (root / INCOMPLETE).unlink()


EXPORT = Command(
    "consul export [options] DIR",
    "Writes the cluster's keys, config entries, policies and roles to DIR, as files for version control and for "
    "`apply`. In kv/, config/, policies/ and roles/ of DIR, it removes the files of settings that the cluster does "
    "not have.",
    run_export,
    (
        SERVER_FLAGS[0],
        Flag("force", "bool", "Export even if that removes every file in kv/, config/, policies/ and roles/."),
        Flag(
            "partial",
            "bool",
            "Export only the settings that the token can read, instead of failing if some are unreadable.",
        ),
    ),
    shared_flags=(CONNECTION,),
    flags_follow=True,
)
