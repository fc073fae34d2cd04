"""The fields of Consul's current Go client that pyconsul lacks.

A request may have one with its zero value, which asks for nothing. The decoders refuse any other value by the field's
name, as they do a misspelled field. docs/reference/versions.md lists these fields.
"""

from __future__ import annotations

from typing import Any

IN_ANY_STRUCT = ("Namespace", "Partition")
BY_STRUCT = {
    "ACLAuthMethod": ("NamespaceRules",),
    "ACLToken": ("AuthMethodNamespace", "IDPLogoutURL", "Name"),
    "APIGatewayConfigEntry": ("ExtAuthz", "TLS"),
    "APIGatewayListener": ("Default", "Override"),
    "APIGatewayTLSConfiguration": ("SDS",),
    "ConnectProxyConfig": ("LocalServicePorts",),
    "HTTPFilters": ("ExtAuthz", "ExtProc", "JWT"),
    "HTTPHeaderMatch": ("Invert",),
    "HTTPService": ("TLS",),
    "Intention": ("DestinationPartition", "SourcePartition"),
    "LinkedService": ("Credential",),
    "MeshDirectionalTLSConfig": ("ECDHCurves",),
    "NodeService": ("AI", "ContentHash", "Datacenter"),
    "PassiveHealthCheck": ("Consecutive5xx", "ConsecutiveGatewayFailure", "EnforcingConsecutiveGatewayFailure"),
    "ServiceConfigEntry": ("RateLimits",),
    "ServiceDefinition": ("AI",),
    "ServiceQuery": ("SamenessGroup",),
    "TCPService": ("Limits", "TLS"),
    "TerminatingGatewayConfigEntry": ("CredentialInjection",),
    "Upstream": ("DestinationPort",),
    "UpstreamLimits": ("PassiveHealthCheck",),
}


def is_unset_absent_field(struct_type: type, name: str, value: Any) -> bool:
    """Return whether a member of a JSON object is such a field with its zero value. `name` is in lower case."""
    return name in map(str.lower, (*IN_ANY_STRUCT, *BY_STRUCT.get(struct_type.__name__, ()))) and _is_zero(value)


def _is_zero(value: Any) -> bool:
    """Return whether a value has only zero values in it. HCL wraps each block in a list."""
    pending = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, dict):
            pending += item.values()
        elif isinstance(item, list) and all(isinstance(block, dict) for block in item):
            pending += item
        elif item:
            return False
    return True
