"""The fields that filters can select in each row type, by JSON name, and the operators that each field supports.

As in Consul, the operators follow from the type. Strings support equality, containment and matching; numbers and
booleans support equality; lists and maps support containment and emptiness; and structs only expose their fields.
`HIDDEN_FIELDS` lists the fields that Consul excludes.
"""

from __future__ import annotations

import types
import typing
from collections.abc import Mapping
from functools import cache
from typing import Any, Literal

from pyconsul_agent.primitives.record import Record, fields, is_record
from pyconsul_agent.structs.base import Duration, GoTime

Kind = Literal["text", "integer", "boolean", "list", "map", "struct"]

EQUALITY_OPERATORS = frozenset({"Equal", "Not Equal"})
CONTAINMENT_OPERATORS = frozenset({"In", "Not In"})
EMPTINESS_OPERATORS = frozenset({"Is Empty", "Is Not Empty"})
MATCH_OPERATORS = frozenset({"Matches", "Not Matches"})
INDEX_FIELDS = frozenset({"CreateIndex", "ModifyIndex"})
HIDDEN_FIELDS: Mapping[str, frozenset[str]] = {
    "NodeService": frozenset({"LocallyRegisteredAsSidecar"}),
    "ServiceConnect": frozenset({"SidecarService"}),
    "ConnectProxyConfig": frozenset({"Config"}),
    "Upstream": frozenset({"Config", "IngressHosts", "CentrallyConfigured"}),
    "HealthCheck": frozenset({"Definition"}),
    "Intention": frozenset({"CreatedAt", "UpdatedAt", "Permissions", "DefaultAddr", "DefaultPort", "Hash"}),
}


class Field(Record):
    """One segment of a selector path. `attribute` is the struct attribute, and `inner` contains the nested fields.

    A map has a single nested field, named "", that matches any key. A list has the nested fields of its items.
    """

    kind: Kind
    operators: frozenset[str]
    value: Kind | None
    """The required type of a comparison's value, or None if no operator takes one."""
    inner: Mapping[str, Field]
    attribute: str = ""


TEXT_FIELD = Field("text", EQUALITY_OPERATORS | CONTAINMENT_OPERATORS | MATCH_OPERATORS, "text", {})
INTEGER_FIELD = Field("integer", EQUALITY_OPERATORS, "integer", {})
BOOLEAN_FIELD = Field("boolean", EQUALITY_OPERATORS, "boolean", {})


@cache
def fields_of(row_type: type) -> Mapping[str, Field]:
    """Return a struct type's fields by JSON name. The cache is bounded by the number of types in the program."""
    hints = typing.get_type_hints(row_type)
    hidden_names = HIDDEN_FIELDS.get(row_type.__name__, frozenset()) | INDEX_FIELDS
    fields_by_name: dict[str, Field] = {}
    for field in fields(row_type):
        name = field.metadata["wire"]
        filter_field = None if name in hidden_names or not name else _field_for_type(hints[field.name])
        if filter_field is not None:
            fields_by_name[name] = Field(
                filter_field.kind, filter_field.operators, filter_field.value, filter_field.inner, field.name
            )
    return fields_by_name


def _field_for_type(hint: Any) -> Field | None:
    """Return the `Field` for a type, or None if it cannot be filtered on."""
    if isinstance(hint, types.UnionType):
        (hint,) = (part for part in hint.__args__ if part is not type(None))
    scalar_field = {str: TEXT_FIELD, int: INTEGER_FIELD, Duration: INTEGER_FIELD, bool: BOOLEAN_FIELD}.get(hint)
    if scalar_field is not None:
        return scalar_field
    origin = typing.get_origin(hint)
    if origin is tuple:
        return _list(_field_for_type(hint.__args__[0]))
    if origin is Mapping:
        value_field = _field_for_type(hint.__args__[1])
        return Field(
            "map", EMPTINESS_OPERATORS | CONTAINMENT_OPERATORS, "text", {} if value_field is None else {"": value_field}
        )
    if is_record(hint) and hint is not GoTime:
        return Field("struct", frozenset(), None, fields_of(typing.cast(type, hint)))
    return None


def _list(item: Field | None) -> Field:
    if item is not None and item.value is not None and not item.inner:
        return Field("list", CONTAINMENT_OPERATORS | EMPTINESS_OPERATORS, item.value, {})
    return Field("list", EMPTINESS_OPERATORS, None, {} if item is None else item.inner)
