"""The parsed files of a settings directory, and how they relate to a scope. Performs no I/O."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from pyconsul_agent.api.endpoints.changes import ChangeOptions
from pyconsul_agent.cli.settings import access, entries
from pyconsul_agent.cli.settings.access import AccessFiles
from pyconsul_agent.cli.settings.directory import CONFIG, KV, POLICIES, Directory, File
from pyconsul_agent.cli.settings.entries import Identity, ParsedEntries
from pyconsul_agent.cli.settings.paths import name_problem
from pyconsul_agent.cli.settings.scope import ALL, Scope, outermost_prefixes
from pyconsul_agent.cli.settings.steps import format_names


@dataclass
class Contents:
    """A directory with its config entries, policies and roles."""

    directory: Directory
    entries: ParsedEntries
    access: AccessFiles

    @classmethod
    def from_directory(cls, directory: Directory, errors: list[str]) -> Contents:
        """Parse a directory's files, adding a message to `errors` for each invalid file."""
        return cls(directory, entries.read_files(directory, errors), access.read_files(directory, errors))

    def inferred_scope(self) -> Scope:
        """Return the scope for which the files themselves are evidence."""
        return Scope(
            prefixes=tuple(
                outermost_prefixes(name for name in self.directory.key_prefixes if not name_problem(name[:-1]))
            ),
            kinds=tuple(sorted({kind for kind, _ in self.entries})),
            policies=(ALL,) if self.access.policies else (),
            roles=(ALL,) if self.access.roles else (),
        )

    @cached_property
    def _entry_identities(self) -> dict[str, Identity]:
        return {file.name: identity for identity, (file, _) in self.entries.items()}

    def setting_of(self, path: str) -> ChangeOptions:
        """Identify the setting that a valid file describes, in the terms of the history."""
        section, _, name = path.partition("/")
        if section == KV:
            return {"kind": "kv", "key": name}
        if section == CONFIG:
            kind, entry_name = self._entry_identities[name]
            return {"kind": "config", "type": kind, "name": entry_name}
        is_meta = section == POLICIES and name.endswith(access.META_SUFFIX)
        stem = name.removesuffix(access.META_SUFFIX) if is_meta else name.rpartition(".")[0]
        return {"kind": "acl", "type": "policy" if section == POLICIES else "role", "name": stem}

    def paths_outside(self, scope: Scope) -> set[str]:
        """Return the paths of the files whose settings a scope does not own."""
        return {path for path in self.directory.paths() if not self._is_owned(path, scope)}

    def files_out_of_scope(self, scope: Scope) -> list[File]:
        """Return the files that a scope neither owns nor excludes."""
        files = self.directory.paths()
        excluded_paths = {f"{KV}/{file.name}" for file in self.directory.files[KV] if scope.excludes(file.name)}
        return [files[path] for path in sorted(self.paths_outside(scope) - excluded_paths)]

    def exclusion_notes(self, scope: Scope) -> list[str]:
        """Return notes about exclusions that match nothing, and about the files of excluded keys."""
        names = [file.name for file in self.directory.files[KV] if scope.excludes(file.name)]
        notes = [
            f'Warning: the exclusion "{name}" matches nothing, because it is outside every prefix. '
            "An exclusion is a full path, including the prefix."
            for name in scope.stray_exclusions
        ]
        if names:
            notes.append(f"Ignored the files of excluded keys, which you can delete: {format_names(names)}")
        return notes

    def _is_owned(self, path: str, scope: Scope) -> bool:
        section = path.partition("/")[0]
        setting = self.setting_of(path)
        if section == KV:
            return scope.owns_key(setting["key"])
        if section == CONFIG:
            return scope.owns_kind(setting["type"])
        return scope.owns_policy(setting["name"]) if section == POLICIES else scope.owns_role(setting["name"])
