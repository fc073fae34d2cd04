"""Normalizes and validates service-intentions entries: precedence, order and fields of their sources.

Error messages match Consul's.

`legacy` writes come from the API that identifies intentions by ID. They must carry an ID and timestamps, and other
writes must not.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.config_errors import (
    META_KEY_MAX,
    META_PAIRS_MAX,
    META_VALUE_MAX,
    combine_problems,
    meta_problems,
    methods_problem,
)
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.config_kinds import SERVICE_INTENTIONS, WILDCARD
from pyconsul_agent.structs.intention import (
    Intention,
    IntentionHTTPPermission,
    IntentionPermission,
    ServiceIntentionsConfigEntry,
    SourceIntention,
    enforceable_intentions,
)
from pyconsul_agent.wire.go.gotypes import quote
lazy from pyconsul_agent.structs.config_options import IntentionJWTRequirement

ACTIONS = ("allow", "deny")
CONSUL_SOURCE_TYPE = "consul"
NAMESPACE = "default"


def precedence(destination: str, source: str) -> int:
    """Return an intention's precedence. Exact names rank above wildcards, and the destination matters more."""
    return (6 if destination == WILDCARD else 9) - (1 if source == WILDCARD else 0)


def normalized_intentions(entry: ServiceIntentionsConfigEntry, *, legacy: bool = False) -> ServiceIntentionsConfigEntry:
    """Return the entry with its kind, types and precedences filled in, and its sources sorted by precedence."""
    sources = entry.sources
    if sources is not None:
        normalized_sources = [_normalize_source(entry.name, source, legacy) for source in sources]
        sources = tuple(sorted(normalized_sources, key=lambda source: -source.precedence))
    return replace(entry, kind=SERVICE_INTENTIONS, sources=sources, hash=0)


def _normalize_source(destination: str, source: SourceIntention, is_legacy: bool) -> SourceIntention:
    source = replace(
        source,
        type=source.type or CONSUL_SOURCE_TYPE,
        precedence=precedence(destination, source.name),
        permissions=None if source.permissions is None else tuple(map(_uppercase_methods, source.permissions)),
    )
    if is_legacy:
        return replace(source, legacy_meta={} if source.legacy_meta is None else source.legacy_meta)
    return replace(source, legacy_id="", legacy_create_time=None, legacy_update_time=None)


def _uppercase_methods(permission: IntentionPermission) -> IntentionPermission:
    if permission.http is None or not permission.http.methods:
        return permission
    methods = tuple(method.upper() for method in permission.http.methods)
    return replace(permission, http=replace(permission.http, methods=methods))


def validate_intentions(entry: ServiceIntentionsConfigEntry, *, legacy: bool = False) -> None:
    """Raise RPCError if a normalized entry is invalid."""
    if not entry.name:
        raise RPCError("Name is required")
    if (problem := _wildcard_problem(entry.name)) is not None:
        raise RPCError(problem)
    _validate_jwt(entry.jwt)
    if legacy and entry.meta:
        raise RPCError("Meta must be omitted for legacy intention writes")
    if not legacy and (problems := meta_problems(entry.meta)):
        raise combine_problems(problems)
    if not entry.sources:
        raise RPCError("At least one source is required")
    seen_sources = set()
    for position, source in enumerate(entry.sources):
        problem = _source_problem(entry, source, legacy)
        if problem is not None:
            raise RPCError(f"Sources[{position}].{problem}")
        for permission in source.permissions or ():
            _validate_jwt(permission.jwt)
        if (source.peer, source.name) in seen_sources:
            peer = f"peer({quote(source.peer)}) " if source.peer else ""
            raise RPCError(f"Sources[{position}] defines {peer}{quote(source.name)} more than once")
        seen_sources.add((source.peer, source.name))


def _validate_jwt(requirement: IntentionJWTRequirement | None) -> None:
    providers = requirement.providers if requirement is not None else None
    if problems := ["JWT provider name is required" for provider in providers or () if not provider.name]:
        raise combine_problems(problems)


def _wildcard_problem(name: str) -> str | None:
    if name != WILDCARD and WILDCARD in name:
        return "Name: wildcard character '*' cannot be used with partial values"
    return None


def _source_problem(entry: ServiceIntentionsConfigEntry, source: SourceIntention, is_legacy: bool) -> str | None:
    if not source.name:
        return "Name is required"
    if (problem := _wildcard_problem(source.name)) is not None:
        return problem
    if source.sameness_group:
        return "SamenessGroup: Sameness groups are a Consul Enterprise feature. "
    if WILDCARD in source.peer:
        return "Peer: cannot use wildcard '*' in peer"
    if len(source.description.encode("utf-8", "surrogateescape")) > META_VALUE_MAX:
        return f"Description exceeds maximum length {META_VALUE_MAX}"
    problem = _legacy_problem(source) if is_legacy else _not_legacy_problem(source)
    if problem is not None:
        return problem
    if (is_legacy or not source.permissions) and source.action not in ACTIONS:
        return "Action must be set to 'allow' or 'deny'"
    if source.permissions and source.action:
        return "Action must be omitted if Permissions are specified"
    if source.permissions and entry.name == WILDCARD:
        return "Permissions cannot be specified on intentions with wildcarded destinations"
    if source.type != CONSUL_SOURCE_TYPE:
        return "Type must be set to 'consul'"
    for position, permission in enumerate(source.permissions or ()):
        if (problem := _permission_problem(permission)) is not None:
            return f"Permissions[{position}].{problem}"
    return None


def _legacy_problem(source: SourceIntention) -> str | None:
    meta = source.legacy_meta or {}
    if source.peer:
        return "Peer cannot be set by legacy intentions"
    if len(meta) > META_PAIRS_MAX:
        return f"Meta exceeds maximum element count {META_PAIRS_MAX}"
    for key, value in sorted(meta.items()):
        if len(key.encode("utf-8", "surrogateescape")) > META_KEY_MAX:
            return f"Meta key {quote(key)} exceeds maximum length {META_KEY_MAX}"
        if len(value.encode("utf-8", "surrogateescape")) > META_VALUE_MAX:
            return f"Meta value for key {quote(key)} exceeds maximum length {META_VALUE_MAX}"
    if source.legacy_create_time is None:
        return "LegacyCreateTime must be set"
    if source.legacy_update_time is None:
        return "LegacyUpdateTime must be set"
    return None if source.legacy_id else "LegacyID must be set"


def _not_legacy_problem(source: SourceIntention) -> str | None:
    for name, is_set in (
        ("LegacyMeta", bool(source.legacy_meta)),
        ("LegacyCreateTime", source.legacy_create_time is not None),
        ("LegacyUpdateTime", source.legacy_update_time is not None),
        ("LegacyID", bool(source.legacy_id)),
    ):
        if is_set:
            return f"{name} must be omitted"
    return None


def _permission_problem(permission: IntentionPermission) -> str | None:
    if permission.action not in ACTIONS:
        return "Action must be set to 'allow' or 'deny'"
    http = permission.http
    if http is None:
        return "HTTP is required"
    for name, path in (("PathExact", http.path_exact), ("PathPrefix", http.path_prefix)):
        if path and not path.startswith("/"):
            return f"HTTP.{name} doesn't start with '/': {quote(path)}"
    paths = sum(map(bool, (http.path_exact, http.path_prefix, http.path_regex)))
    if paths > 1:
        return "HTTP should only contain at most one of PathExact, PathPrefix, or PathRegex"
    problem = _header_problem(http) or methods_problem("HTTP.Methods", http.methods)
    if problem is not None:
        return problem
    return None if paths or http.header or http.methods else "HTTP should not be empty"


def _header_problem(http: IntentionHTTPPermission) -> str | None:
    for position, header in enumerate(http.header or ()):
        if not header.name:
            return f"HTTP.Header[{position}] missing required Name field"
        if header.comparisons != 1:
            # compat: Consul 1.16 has no `Contains`.
            last_choices = "Contains, or Regex" if header.contains else "or Regex"
            return f"HTTP.Header[{position}] should only contain one of Present, Exact, Prefix, Suffix, {last_choices}"
        if header.ignore_case and (header.present or header.regex):
            return f"HTTP.Header[{position}] can have IgnoreCase only with Exact, Prefix, Suffix, or Contains"
    return None


# --- as rows of the old API ---------------------------------------------------------------------------------------


def source_to_intention(entry: ServiceIntentionsConfigEntry, source: SourceIntention) -> Intention:
    """Convert a source to a single intention. It denies if there is an unknown field, which might be a condition."""
    if entry.unknown or source.unknown:
        source = replace(source, action="deny", permissions=None)
    row = Intention(
        id=source.legacy_id,
        description=source.description,
        source_ns=NAMESPACE,
        source_name=source.name,
        destination_ns=NAMESPACE,
        destination_name=entry.name,
        source_peer=source.peer,
        source_sameness_group=source.sameness_group,
        source_type=source.type,
        jwt=entry.jwt,
        action=source.action,
        permissions=source.permissions,
        meta=source.legacy_meta if source.legacy_id else entry.meta,
        precedence=source.precedence,
        created_at=source.legacy_create_time or GoTime(),
        updated_at=source.legacy_update_time or GoTime(),
        create_index=entry.create_index,
        modify_index=entry.modify_index,
    )
    return replace(row, hash=intention_hash(row)) if source.legacy_id else row


def without_peers_and_jwts(entry: ServiceIntentionsConfigEntry) -> ServiceIntentionsConfigEntry:
    """Convert the entry for servers that support neither peers nor JWTs.

    The result never allows more than the entry.
    """
    sources = tuple(
        replace(source, action=row.action, permissions=row.permissions, unknown=None)
        for source in entry.sources or ()
        for row in enforceable_intentions([source_to_intention(entry, source)])
    )
    return replace(entry, sources=sources, jwt=None, unknown=None)


def legacy_to_entries(rows: Iterable[Intention]) -> list[ServiceIntentionsConfigEntry]:
    """Convert rows of the legacy table to normalized config entries, one per destination, sorted by name."""
    sources: dict[str, list[SourceIntention]] = {}
    for row in rows:
        sources.setdefault(row.destination_name, []).append(_source_of(row))
    return [
        normalized_intentions(ServiceIntentionsConfigEntry(name=name, sources=tuple(entry_sources)), legacy=True)
        for name, entry_sources in sorted(sources.items())
    ]


def _source_of(row: Intention) -> SourceIntention:
    return SourceIntention(
        name=row.source_name,
        action=row.action,
        legacy_id=row.id,
        type=row.source_type,
        description=row.description,
        legacy_meta=row.meta,
        legacy_create_time=None if row.created_at.is_zero else row.created_at,
        legacy_update_time=None if row.updated_at.is_zero else row.updated_at,
    )


def intention_hash(row: Intention) -> bytes:
    """Return the hash that replication uses to detect a changed intention."""
    total = hashlib.blake2b(digest_size=32)
    names = (row.source_ns, row.source_name, row.destination_ns, row.destination_name)
    for text in (row.id, row.description, *names, row.source_type, row.action):
        total.update(text.encode("utf-8", "surrogateescape"))
    total.update(struct.pack("<Q", row.precedence & 0xFFFF_FFFF_FFFF_FFFF))
    for key, value in sorted((row.meta or {}).items()):
        total.update((key + value).encode("utf-8", "surrogateescape"))
    return total.digest()


def precedence_key(row: Intention) -> tuple[int, str, str, str, str, str]:
    """Return a sort key: precedence first, then the names."""
    return -row.precedence, row.source_peer, row.source_ns, row.source_name, row.destination_ns, row.destination_name
