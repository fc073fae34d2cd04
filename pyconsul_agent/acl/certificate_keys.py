"""Decides who may read the private key of an `inline-certificate` entry.

compat: Consul shows the key to every token with `mesh:read`. pyconsul also requires permission to replace the entry, to
save a snapshot (which contains the key), or to act as a gateway that serves the certificate. Both Consul and pyconsul
agents read the entry with their gateway's token.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.structs.config_api_gateway import APIGatewayConfigEntry, BoundAPIGatewayConfigEntry
from pyconsul_agent.structs.config_kinds import INLINE_CERTIFICATE, ConfigEntry, entry_name


def may_read_private_key(authorizer: Authorizer, certificate: str, gateways: Iterable[ConfigEntry]) -> bool:
    """Return whether a token that may read a certificate may also read its key."""
    if authorizer.mesh_write() or authorizer.acl_write():
        return True
    return any(
        _uses_certificate(gateway, certificate) and authorizer.service_write(entry_name(gateway))
        for gateway in gateways
    )


def _uses_certificate(gateway: ConfigEntry, certificate: str) -> bool:
    """Return whether a gateway entry refers to the certificate.

    Bound gateways are included, because an agent serves a certificate until the leader removes it from the binding.
    """
    if isinstance(gateway, APIGatewayConfigEntry):
        references = [
            reference for listener in gateway.listeners or () for reference in listener.tls.certificates or ()
        ]
    elif isinstance(gateway, BoundAPIGatewayConfigEntry):
        references = [reference for listener in gateway.listeners or () for reference in listener.certificates or ()]
    else:
        return False
    return any(
        reference.kind == INLINE_CERTIFICATE and reference.name.lower() == certificate.lower()
        for reference in references
    )
