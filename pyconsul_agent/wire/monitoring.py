"""The storage formats of incidents and missing services.

Releases 0.4.0 and 0.5.0 reject unknown fields, and read only the first JSON value of a row. That value therefore has
only the fields that the table's first release knows, and a second value has the others.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, TypeVar

from pyconsul_agent.structs.base import GoStruct
from pyconsul_agent.structs.notifications import Incident, MissingService
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson_reader import decode, parse, scan

StructT = TypeVar("StructT", bound=GoStruct)

FIRST_INCIDENT_FIELDS = ("ID", "Since", "DeliveredSeverity", "ResolvedAt", "Resolution")
FIRST_PROBLEM_FIELDS = ("Kind", "Name", "Node", "Severity", "Summary", "Details", "Services")
FIRST_MISSING_SERVICE_FIELDS = ("Name", "Index", "Cause", "Node", "Instance", "Output", "WasEnrolled")


def encode_incident(incident: Incident) -> str:
    """Encode an incident so that 0.4.0 can read it."""
    newer = parse(gojson.encode(incident))
    first = _take(newer, FIRST_INCIDENT_FIELDS)
    first["Problem"] = _take(newer["Problem"], FIRST_PROBLEM_FIELDS)
    if incident.reported is not None:  # an empty map must stay distinct from none
        newer["Reported"] = dict(incident.reported)
    if incident.updates != incident.delivered_updates:  # an earlier release must send the waiting update too
        newer["DeliveredSeverity"] = incident.delivered_severity
        first["DeliveredSeverity"] = ""
    return _join(first, newer)


def encode_missing_service(service: MissingService) -> str:
    """Encode a missing service so that 0.5.0 can read it."""
    newer = parse(gojson.encode(service))
    first = _take(newer, FIRST_MISSING_SERVICE_FIELDS)
    return _join(first, newer)


def decode_row(struct_type: type[StructT], text: str) -> StructT:
    """Decode a row of any release, ignoring unknown fields. Raises ValueError."""
    fields, end = scan(text)
    newer = scan(text[end:])[0] if text[end:].strip() else {}
    if not (isinstance(fields, dict) and isinstance(newer, dict)):
        raise ValueError("the row is not a JSON object")
    for name, value in newer.items():
        if isinstance(value, dict) and isinstance(fields.get(name), dict):
            fields[name].update(value)
        else:
            fields[name] = value
    return decode(struct_type, fields, lenient=True)


def _take(fields: dict[str, Any], names: Sequence[str]) -> dict[str, Any]:
    return {name: fields.pop(name) for name in names}


def _join(*values: object) -> str:
    return "\n".join(json.dumps(value, separators=(",", ":")) for value in values)
