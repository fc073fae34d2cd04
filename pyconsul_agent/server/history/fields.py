"""Computes field-level diffs of registrations, config entries and ACL objects, as JSON for a change's `Fields`."""

from __future__ import annotations

from typing import Any

from pyconsul_agent.primitives.record import fields
from pyconsul_agent.structs.base import is_identical
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.config_kinds import INLINE_CERTIFICATE, entry_kind, entry_name
from pyconsul_agent.structs.config_requests import ConfigEntryResponse
from pyconsul_agent.structs.notifications import ROLE_META
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson import Ordered

FIELD_BYTES_MAX = 4096
"""The size limit for a field's old and new values. Beyond it, only the field's name is recorded."""
ACL_TYPES = {
    "acl-tokens": "token",
    "acl-policies": "policy",
    "acl-roles": "role",
    "acl-binding-rules": "binding-rule",
    "acl-auth-methods": "auth-method",
}
"""The type of ACL object in each table."""

_OMITTED_FIELDS = frozenset({"SecretID", "Hash", "CreateIndex", "ModifyIndex", "CreateTime"})
_RECORDED_SEPARATELY = frozenset({"Status", "Output", "ID", "AccessorID", "CheckID"})
_REDACTED_FIELDS = frozenset({"Proxy", "Connect", "Definition", "Config"})
"""Fields that may contain credentials. Their values are never recorded."""
_LINK_FIELDS = frozenset({"Policies", "Roles"})


def diff_registration(old: Any, new: Any) -> bytes:
    """Return the diff of a node, a service instance or a check."""
    changes = _changed_fields(old, new, _OMITTED_FIELDS | {"Status", "Output"})
    return _json_array([_field_diff_json(*field) for field in changes])


def removed_role(service: NodeService) -> bytes:
    """Return the role that a removed instance competed for, so that a role's last holder can be found."""
    role = (service.meta or {}).get(ROLE_META)
    return _json_array([_field_diff_json("Role", role, None)] if role else [])


def diff_acl(old: Any, new: Any) -> bytes:
    """Return the diff of an ACL object. Either `old` or `new` may be None."""
    changes = _changed_fields(old, new, _OMITTED_FIELDS | _RECORDED_SEPARATELY)
    return _json_array(
        [
            _field_diff_json(name, _links_to_names(name, old_value), _links_to_names(name, now))
            for name, old_value, now in changes
        ]
    )


def diff_config_entry(old: Any, new: Any) -> bytes:
    """Return the diff of a config entry. Either `old` or `new` may be None.

    Only the actions of intentions are shown. Other fields are only named, because the whole entry is kept as a value.
    """
    diffs: list[bytes] = []
    skipped_fields = _OMITTED_FIELDS
    if entry_kind(new or old) == "service-intentions":
        skipped_fields |= {"Sources"}
        old_sources = _intention_sources(old)
        now = _intention_sources(new)
        differing = [
            name
            for name in sorted(old_sources | now)
            if _comparable_source(old_sources.get(name)) != _comparable_source(now.get(name))
        ]
        diffs = [
            _field_diff_json(f"Sources.{name}", _source_action(old_sources.get(name)), _source_action(now.get(name)))
            for name in differing
        ]
    if old is not None and new is not None:
        diffs += [_name_only_json(name) for name, _, _ in _changed_fields(old, new, skipped_fields)]
    return _json_array(diffs)


def config_names(entry: Any) -> tuple[str, str, str]:
    """Return the type, name and ID of a config entry."""
    return entry_kind(entry), entry_name(entry), ""


def config_body(entry: Any) -> bytes | None:
    """Encode an entry for the journal. Returns None for the kind that contains a private key."""
    return None if entry_kind(entry) == INLINE_CERTIFICATE else msgpack.encode(ConfigEntryResponse(entry=entry))


def acl_names(table: str, row: Any) -> tuple[str, str, str]:
    """Return the type, name and ID of an ACL object."""
    match kind := ACL_TYPES[table]:
        case "token":
            return kind, row.description, row.accessor_id
        case "binding-rule":
            return kind, row.description, row.id
        case "auth-method":
            return kind, row.name, ""
    return kind, row.name, row.id


def _changed_fields(old: Any, new: Any, skipped_fields: frozenset[str]) -> list[tuple[str, Any, Any]]:
    """Return the Go name, old value and new value of each changed field. None equals an empty value."""
    changes = []
    for field in fields(old if new is None else new):
        name = field.metadata.get("wire")
        old_value = getattr(old, field.name, None)
        now = getattr(new, field.name, None)
        if (
            name
            and old_value is not now
            and name not in skipped_fields
            and not field.metadata.get("json_hidden")
            and not is_identical(old_value or None, now or None)
        ):
            changes.append((name, old_value, now))
    return changes


def _links_to_names(field: str, value: Any) -> Any:
    return [link.name or link.id for link in value] if field in _LINK_FIELDS and value else value


def _intention_sources(entry: Any) -> dict[str, Any]:
    sources = () if entry is None else entry.sources or ()
    return {
        f"{source.peer}/{source.name}" if getattr(source, "peer", "") else source.name: source for source in sources
    }


def _comparable_source(source: Any) -> object:
    return None if source is None else (source.action, source.permissions or None, source.description)


def _source_action(source: Any) -> str | None:
    return None if source is None else source.action or "permissions"


def _field_diff_json(name: str, old: Any, new: Any) -> bytes:
    if name in _REDACTED_FIELDS:
        return _name_only_json(name)
    diff_json = gojson.encode(Ordered(Name=name, Old=old, New=new)).rstrip()
    return diff_json if len(diff_json) <= FIELD_BYTES_MAX else _name_only_json(name)


def _name_only_json(name: str) -> bytes:
    return gojson.encode(Ordered(Name=name)).rstrip()


def _json_array(elements: list[bytes]) -> bytes:
    return b"[%s]" % b",".join(elements) if elements else b""
