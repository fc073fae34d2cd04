"""`export`: writes a cluster's keys, config entries, policies and roles as the files that `apply` reads."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

from pyconsul_agent.cli.command import CONNECTION, SERVER_FLAGS, Command, Context
from pyconsul_agent.cli.commands.apply import (
    NO_TOKEN_ADVICE,
    OUT_OF_SCOPE_ERROR,
    reading_cluster,
    report,
    report_errors,
    run_with_memory_guard,
)
from pyconsul_agent.cli.commands.config_entries import KINDS
from pyconsul_agent.cli.diffs import printable
from pyconsul_agent.cli.failures import Failure, check_max_arguments, fail_on_error, fail_on_os_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API
from pyconsul_agent.cli.rights import check_permissions, may_read_all
from pyconsul_agent.cli.settings import access, cluster, entries, history
from pyconsul_agent.cli.settings.contents import Contents
from pyconsul_agent.cli.settings.directory import (
    CONFIG,
    INCOMPLETE_MARKER_FILE,
    KV,
    POLICIES,
    ROLES,
    SECTIONS,
    Directory,
    read_directory,
    remove_files,
    write_file,
)
from pyconsul_agent.cli.settings.keys import ProgramStateFilter, read_with_expiries, value_of
from pyconsul_agent.cli.settings.paths import unwritable_paths
from pyconsul_agent.cli.settings.scope import FULL_SCOPE, MANIFEST, Scope, encode_manifest, normalize_scope
from pyconsul_agent.cli.settings.steps import encode_json_file
from pyconsul_agent.cli.terminal import Progress
from pyconsul_agent.errors import format_os_error, os_operation

INCOMPLETE_TEXT = b"This export is partial or was interrupted. `apply -prune` is refused while this file exists.\n"


@dataclass
class Export:
    """The result of an export: the files to write, keyed by relative path, and the settings that were skipped."""

    files: dict[str, bytes] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    skipped: int = 0
    skipped_paths: set[str] = field(default_factory=set)
    """The paths of settings that exist, but are skipped for now. Their files are neither written nor removed."""
    superseded: set[str] = field(default_factory=set)
    """The paths of existing files whose setting is in the cluster, but may be exported under another file name."""

    def add(self, section: str, kind: str, files: dict[str, bytes]) -> None:
        """Add the files of a section, except those whose names cannot be written."""
        problems = unwritable_paths(files)
        self.files |= {f"{section}/{name}": data for name, data in files.items() if name not in problems}
        for name, problem in sorted(problems.items()):
            self.skip(f"{kind} {name}", f"it cannot be used as a file name, because {problem}")

    def skip(self, label: str, reason: str) -> None:
        """Record that a setting was not exported, and why."""
        self.skipped += 1
        self.notes.append(f"Skipped {label}: {reason}")


def run_export(context: Context, arguments: Sequence[str]) -> int:
    """Update a directory to match the cluster's settings."""
    if not arguments or not arguments[0]:
        return context.print_error("Error! Missing DIR argument")
    check_max_arguments(arguments, 1, "Error! ")
    return run_with_memory_guard(lambda: _export(context, Path(arguments[0])))


def _export(context: Context, root: Path) -> int:
    with fail_on_os_error("Error! Cannot "):
        directory = read_directory(root) if root.exists() else Directory(root)
    # Files that are not settings must not be replaced or removed, so every existing file has to be valid.
    errors = list(directory.errors)
    contents = Contents.from_directory(directory, errors)
    if errors:
        return report_errors(context, errors)
    manifest = _scope_with_flags(context, directory.manifest)
    api = context.api()
    export = Export()
    scope = manifest or FULL_SCOPE
    for file in contents.files_out_of_scope(scope):
        export.notes.append(f"Warning: {file.display_path}: {OUT_OF_SCOPE_ERROR}")
    export.notes += contents.exclusion_notes(scope)
    export.skipped_paths |= contents.paths_outside(scope)
    with reading_cluster(api):
        hidden_parts = _unreadable_parts(api, scope)
        permission_warnings = [f"The token may not read all {part}" for part in hidden_parts]
        if hidden_parts and not context.on("partial"):
            if manifest:
                scope_advice = f"narrow the scope in the flags or in {MANIFEST}"
            else:
                scope_advice = "state a scope with -prefix"
            advice = f"Use another token, {scope_advice}, or pass -partial to export what this token can read"
            return report_errors(context, [*permission_warnings, advice if api.connection.token else NO_TOKEN_ADVICE])
        _add_keys(api, directory, manifest, export)
        if scope.kinds:
            _add_entries(api, contents.entries, scope, export)
        if (scope.policies or scope.roles) and "policies and roles" not in hidden_parts:
            _add_policies_and_roles(api, contents.access, scope, export)
    context.err.writelines(f"{printable(note)}\n" for note in export.notes + permission_warnings)
    outdated_files = _outdated_files(context, contents, export, is_partial=bool(hidden_parts))
    try:
        _write(context, directory, export, manifest, outdated_files, is_partial=bool(hidden_parts))
    except OSError as error:
        raise Failure(f"Error! The export is incomplete: {printable(format_os_error(error))}") from None
    report(context, [_summary(root, export, is_partial=bool(hidden_parts))])
    return 0


def _summary(root: Path, export: Export, *, is_partial: bool) -> str:
    """Return the line that says how many files each directory of the export has."""
    counts = []
    for section in SECTIONS:
        file_count = sum(name.startswith(f"{section}/") for name in export.files)
        counts.append(f"{file_count} in {section}/")
    heading = "Partial export" if is_partial else "Exported"
    skipped_note = f"; {export.skipped} skipped" if export.skipped else ""
    return f"{heading} to {root}: {', '.join(counts)}{skipped_note}."


def _scope_with_flags(context: Context, existing: Scope | None) -> Scope | None:
    """Return the directory's scope with the additions from the flags, or None if neither states one. Raises Failure."""
    flag_scope = Scope(*(tuple(context.flag_values(flag)) for flag in ("prefix", "exclude", "kind", "policy", "role")))
    if flag_scope == Scope():
        return existing
    if "" in flag_scope.prefixes:  # most likely an unset shell variable
        raise Failure("Error! -prefix must not be empty. To own all keys, pass -prefix=/")
    with fail_on_error("Error! Invalid scope", ValueError):
        flag_scope = normalize_scope(flag_scope)
    if existing is None and flag_scope == Scope(exclusions=flag_scope.exclusions):
        existing = FULL_SCOPE
    return flag_scope.union(existing or Scope())


def _unreadable_parts(api: API, scope: Scope) -> list[str]:
    """Return the parts of the scope that the token cannot read in full."""
    access_by_part = {f"keys under {root}" if root else "keys": may_read_all(api, "key", root) for root in scope.roots}
    access_by_part |= {
        "config entries": all(cluster.may_read_all_entries(api, kind) for kind in KINDS if scope.owns_kind(kind)),
        "policies and roles": not (scope.policies or scope.roles) or check_permissions(api, [("acl", "", "read")])[0],
    }
    return [part for part, sees_all in access_by_part.items() if not sees_all]


def _add_keys(api: API, directory: Directory, manifest: Scope | None, export: Export) -> None:
    scope = manifest or FULL_SCOPE
    values = {}
    stored_keys, keys_with_expiry = read_with_expiries(api, scope.roots, scope)
    state_filter = ProgramStateFilter(api, stored_keys, directory, manifest)
    owned_files = (file.name for file in directory.files[KV] if scope.owns_key(file.name))
    export.skipped_paths.update(f"{KV}/{key}" for key in owned_files if state_filter.is_excluded(key))
    for key, pair in stored_keys.items():
        if state_filter.is_excluded(key):
            export.skipped += 1
        elif reason := cluster.runtime_state_reason(pair, keys_with_expiry):
            export.skip(f"key {key}", reason)
            export.skipped_paths.add(f"{KV}/{key}")
        else:
            values[key] = value_of(pair)
            if pair["Flags"]:
                export.notes.append(f"The flags of key {key} ({pair['Flags']}) are not exported")
    export.notes += state_filter.notes
    export.add(KV, "key", values)


def _add_entries(api: API, existing: entries.ParsedEntries, scope: Scope, export: Export) -> None:
    """Add the config entries. A file that already describes its entry is kept, with its name and its comments."""
    files = {}
    for stored_entry in cluster.read_entries(api):
        if not scope.owns_kind(stored_entry["Kind"]):
            continue
        file, document = existing.get(entries.identity(stored_entry), (None, {}))
        if file is not None:
            export.superseded.add(f"{CONFIG}/{file.name}")
        if file is not None and entries.is_same(document, stored_entry):
            files[file.name] = file.data
        elif entries.has_hidden_key(stored_entry):
            export.skip(
                f"config entry {stored_entry['Kind']}/{stored_entry['Name']}", "the token may not read its private key"
            )
            if file is not None:
                export.skipped_paths.add(f"{CONFIG}/{file.name}")
        else:
            name = f"{stored_entry['Kind']}/{quote(stored_entry['Name'], safe='', errors='replace')}.json"
            files[name] = encode_json_file(entries.to_exported_form(stored_entry))
    export.add(CONFIG, "config entry", files)


def _add_policies_and_roles(api: API, existing: access.AccessFiles, scope: Scope, export: Export) -> None:
    if (policies := cluster.read_policies(api, scope)) is None:
        return
    files = {}
    for policy in policies:
        if cluster.is_builtin(policy) or not scope.owns_policy(policy["Name"]):
            continue
        file, file_document = existing.policies.get(policy["Name"].lower(), (None, {}))
        if file is not None:
            export.superseded |= {f"{POLICIES}/{file.name}", f"{POLICIES}/{file_document['Name']}{access.META_SUFFIX}"}
        if file is not None and (file_document["Name"], file_document["Rules"]) == (
            policy["Name"],
            access.plain_rules(policy),
        ):
            files[file.name] = file.data
        else:
            files[f"{policy['Name']}.hcl"] = policy["Rules"].encode(errors="replace")
        if meta := access.policy_meta(policy):
            files[policy["Name"] + access.META_SUFFIX] = encode_json_file(meta)
    export.add(POLICIES, "policy", files)
    files = {}
    for role in (access.stored_role(row) for row in cluster.read_roles(api) if scope.owns_role(row["Name"])):
        file, file_document = existing.roles.get(role["Name"].lower(), (None, {}))
        if file is not None:
            export.superseded.add(f"{ROLES}/{file.name}")
        if file is not None and file_document == role:
            files[file.name] = file.data
        else:
            files[f"{role['Name']}.json"] = encode_json_file(role)
    export.add(ROLES, "role", files)


def _outdated_files(context: Context, contents: Contents, export: Export, *, is_partial: bool) -> list[str]:
    """Return the files of settings that the cluster does not have. Raises Failure if it is unsafe to remove them."""
    root = contents.directory.root
    existing_paths = contents.directory.paths().keys() - export.skipped_paths
    outdated_paths = sorted(existing_paths - export.files.keys())
    if is_partial and outdated_paths:
        raise Failure(
            f"Error! Nothing was written: {printable(str(root / outdated_paths[0]))} may belong to a "
            "setting that the token "
            "cannot read. Export to an empty directory."
        )
    if context.on("force"):
        return outdated_paths
    # Files that match settings of this cluster are evidence that their neighbors belong to it too. That does not hold
    # for policies and roles without a manifest, because names such as "admin" are used everywhere.
    matching_sections = {
        name.partition("/")[0] for name in existing_paths if name in export.files or name in export.superseded
    }
    if contents.directory.manifest and matching_sections:
        trusted_sections = set(SECTIONS)
    else:
        trusted_sections = matching_sections & {KV, CONFIG}
    for name in outdated_paths:
        if name.partition("/")[0] in trusted_sections or name in export.superseded:
            continue
        if not history.was_deleted(context.api(), contents.setting_of(name)):
            raise Failure(
                f"Error! Nothing was written: the export would remove {len(outdated_paths)} file(s), "
                "but nothing shows that "
                f"{printable(str(root / name))} ever belonged to this cluster. Check the directory and the agent's "
                "address. To remove the files, pass -force."
            )
    return outdated_paths


def _write(
    context: Context,
    directory: Directory,
    export: Export,
    manifest: Scope | None,
    outdated_names: Sequence[str],
    *,
    is_partial: bool,
) -> None:
    """Write the manifest and the files that differ, and remove the outdated files. Raises OSError."""
    root = directory.root
    existing_files = directory.paths()
    with os_operation("mkdir"):
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_file(root, INCOMPLETE_MARKER_FILE, INCOMPLETE_TEXT)
    if manifest is not None and manifest != directory.manifest:
        write_file(root, MANIFEST, encode_manifest(manifest))
    remove_files(root, outdated_names, lambda name: report(context, [f"Removed {printable(str(root / name))}"]))
    with Progress(context.err, "Exporting", len(export.files), unit="files") as progress:
        for name, data in export.files.items():
            if name not in existing_files or existing_files[name].data != data:
                write_file(root, name, data)
                if name in existing_files:
                    report(context, [f"Replaced {printable(str(root / name))}"])
            progress.add(1)
    (root / KV).mkdir(exist_ok=True)  # so that `apply` accepts the export of an empty cluster
    if not is_partial:
        (root / INCOMPLETE_MARKER_FILE).unlink()


EXPORT = Command(
    "consul export [options] DIR",
    "Writes the cluster's keys, config entries, policies and roles to DIR, as files for version control and for "
    "`apply`. The flags -prefix, -exclude, -kind, -policy and -role add to DIR's manifest, which states the scope "
    "that DIR owns. Within the scope, it removes the files of settings that the cluster does not have.",
    run_export,
    (
        SERVER_FLAGS[0],
        Flag("exclude", "strings", "Leave out this key and the keys below it. Repeatable."),
        Flag("force", "bool", "Remove outdated files even if nothing shows that they belong to this cluster."),
        Flag("kind", "strings", "Own the config entries of this kind, or of all kinds with *. Repeatable."),
        Flag(
            "partial",
            "bool",
            "Export only the settings that the token can read, instead of failing if some are unreadable.",
        ),
        Flag("policy", "strings", "Own the policy with this name, in which * matches any text. Repeatable."),
        Flag("prefix", "strings", "Own the keys in this directory, such as config/web/. Repeatable."),
        Flag("role", "strings", "Own the role with this name, in which * matches any text. Repeatable."),
    ),
    shared_flags=(CONNECTION,),
    flags_follow=True,
)
