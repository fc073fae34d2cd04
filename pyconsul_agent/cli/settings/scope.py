"""The scope of a settings directory, and the manifest that states it. Performs no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import astuple, dataclass
from fnmatch import fnmatchcase

from pyconsul_agent.cli.commands.config_entries import KINDS
from pyconsul_agent.cli.settings.paths import name_problem
from pyconsul_agent.cli.settings.steps import encode_json_file
from pyconsul_agent.primitives.patterns import pattern
from pyconsul_agent.wire.go import documents

MANIFEST = "pyconsul-manifest.json"
MANIFEST_FIELDS = ("Prefixes", "Exclude", "Kinds", "Policies", "Roles")
"""The manifest's fields, in the order of the fields of `Scope`."""
ALL = "*"
_ACL_NAME = pattern(r"[A-Za-z0-9_/*-]+")


@dataclass(frozen=True)
class Scope:
    """The settings that a directory owns.

    A prefix is empty or ends with a slash. An exclusion covers the key of that name and the tree below it. In the
    names of policies and roles, `*` matches any text.
    """

    prefixes: tuple[str, ...] = ()
    exclusions: tuple[str, ...] = ()
    kinds: tuple[str, ...] = ()
    policies: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()

    def excludes(self, key: str) -> bool:
        """Return whether a key, or a whole prefix that ends with a slash, is excluded."""
        return any(key == name or key.startswith(f"{name.removesuffix('/')}/") for name in self.exclusions)

    def has_exclusion_under(self, prefix: str) -> bool:
        """Return whether an exclusion starts with a prefix."""
        return any(name.startswith(prefix) for name in self.exclusions)

    @property
    def stray_exclusions(self) -> list[str]:
        """The exclusions that can match no key of this scope, because they are outside every prefix."""
        return [
            name
            for name in self.exclusions
            if not name.startswith(self.prefixes) and not any(map(Scope(exclusions=(name,)).excludes, self.prefixes))
        ]

    def was_meant_to_exclude(self, key: str) -> bool:
        """Return whether a stray exclusion would cover a key if it were read relative to one of the key's parents."""
        return any(f"/{name.removesuffix('/')}/" in f"/{key}/" for name in self.stray_exclusions)

    def owns_key(self, key: str) -> bool:
        return key.startswith(self.prefixes) and not self.excludes(key)

    def owns_kind(self, kind: str) -> bool:
        return kind in self.kinds or ALL in self.kinds

    def owns_policy(self, name: str) -> bool:
        return _matches(name, self.policies)

    def owns_role(self, name: str) -> bool:
        return _matches(name, self.roles)

    @property
    def roots(self) -> list[str]:
        """The prefixes that are neither excluded nor inside another prefix."""
        return [prefix for prefix in outermost_prefixes(self.prefixes) if not self.excludes(prefix)]

    def union(self, other: Scope) -> Scope:
        """Return a scope that has the items of both."""
        pairs = zip(astuple(self), astuple(other), strict=True)
        return Scope(*(tuple(sorted({*own_names, *other_names})) for own_names, other_names in pairs))


FULL_SCOPE = Scope(prefixes=("",), kinds=(ALL,), policies=(ALL,), roles=(ALL,))


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name.lower(), glob_pattern.lower()) for glob_pattern in patterns)


def outermost_prefixes(prefixes: Iterable[str]) -> list[str]:
    """Return the prefixes that do not start with another one, sorted."""
    roots: list[str] = []
    for prefix in sorted(prefixes):
        if not roots or not prefix.startswith(roots[-1]):
            roots.append(prefix)
    return roots


def normalize_scope(scope: Scope) -> Scope:
    """Validate a scope as the user wrote it, and make each prefix a directory. Raises ValueError."""
    for name in (*scope.prefixes, *scope.exclusions):
        if ALL in name:
            raise ValueError(f'"{name}" is not a valid prefix: prefixes have no wildcards')
        if name not in ("", "/") and (problem := name_problem(name.removeprefix("/").removesuffix("/"))):
            raise ValueError(f'"{name}" is not a valid prefix: {problem}')
    if {"", "/"}.intersection(scope.exclusions):
        raise ValueError("an exclusion must not be empty")
    for kind in scope.kinds:
        if kind not in (*KINDS, ALL):
            raise ValueError(f'"{kind}" is not a kind of config entry')
    for name in (*scope.policies, *scope.roles):
        if not _ACL_NAME.fullmatch(name):
            raise ValueError(f'"{name}" is not a valid name for a policy or role')
    prefixes = tuple(f"{name.strip('/')}/".removeprefix("/") for name in scope.prefixes)
    exclusions = tuple(name.removeprefix("/") for name in scope.exclusions)
    return Scope(prefixes, exclusions, scope.kinds, scope.policies, scope.roles)


def parse_manifest(text: str) -> Scope:
    """Parse a manifest. Raises ValueError or DecodeError."""
    warnings: list[str] = []
    document = documents.read(text, "json", warnings)
    if warnings or not isinstance(document, dict):
        raise ValueError(warnings[0] if warnings else "the file must contain an object")
    for field, names in document.items():
        if field not in MANIFEST_FIELDS:
            raise ValueError(f'unknown key "{field}"; the keys are {", ".join(MANIFEST_FIELDS)}')
        if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
            raise ValueError(f'"{field}" must be a list of strings')
    return normalize_scope(Scope(*(tuple(document.get(field, ())) for field in MANIFEST_FIELDS)))


def encode_manifest(scope: Scope) -> bytes:
    """Serialize a scope as a manifest."""
    return encode_json_file(dict(zip(MANIFEST_FIELDS, astuple(scope), strict=True)))
