"""Decodes the bodies of ACL requests. Raises HTTPError with Consul's text."""

from __future__ import annotations

from pyconsul_agent.interfaces.http.server.message import Request, bad_request
from pyconsul_agent.wire.go.gojson_reader import decode, parse

ENTERPRISE_ERROR = "Namespaces are a Consul Enterprise feature"


def decode_acl_body[FormT](
    request: Request,
    body_type: type[FormT],
    title: str,
    *,
    may_be_empty: bool = False,
    ignored_field: str | None = None,
) -> FormT:
    """Decode the request body into a struct. `title` is the name used in error messages."""
    if may_be_empty and not request.body.strip():
        return body_type()
    try:
        value = parse(request.body)
        if isinstance(value, dict):
            value = {name: member for name, member in value.items() if name.lower() != ignored_field}
        return decode(body_type, value)
    except ValueError as error:
        text = str(error)
        hint = f" - {ENTERPRISE_ERROR}" if text.lower().endswith('unknown field "namespace"') else ""
        raise bad_request(f"{title} decoding failed: {text}{hint}") from None
