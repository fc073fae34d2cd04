"""Chooses a server's access control by its configuration: with ACLs or without."""

from __future__ import annotations

from pyconsul_agent.server.acl.http_client import HTTPClient
from pyconsul_agent.server.acl.parts import AccessControl, Admit
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.protocols import Remote

__all__ = ["Admit", "access_control"]


def access_control(core: Core, remote: Remote, web: HTTPClient | None) -> AccessControl:
    """`remote` makes calls of this server's own."""
    settings = core.config.acl
    if settings is None:
        return AccessControl()
    assert web is not None, "a server with ACLs needs a way to ask identity providers"
    # What only servers with ACLs need takes a good part of a start to read.
    from pyconsul_agent.server.acl.enabled import enabled

    return enabled(core, remote, web, settings)
