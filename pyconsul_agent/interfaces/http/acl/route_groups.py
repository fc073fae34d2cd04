"""Assembles the HTTP routes that exist only with ACLs on."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.acl.resolved import TokenResolver
from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.agent.token_file import TokenFile
from pyconsul_agent.interfaces.http.acl.agent_tokens import AgentTokens
from pyconsul_agent.interfaces.http.acl.collections import COLLECTIONS, CollectionHandlers
from pyconsul_agent.interfaces.http.acl.legacy import LegacyTokens
from pyconsul_agent.interfaces.http.acl.logins import Logins
from pyconsul_agent.interfaces.http.acl.read_only import ReadOnlyRoutes
from pyconsul_agent.interfaces.http.acl.templates import TemplatedPolicies
from pyconsul_agent.interfaces.http.acl.tokens import Tokens
from pyconsul_agent.interfaces.http.params import Defaults
from pyconsul_agent.interfaces.http.server.routes import RouteGroup


def acl_route_groups(
    caller: RPCCaller, defaults: Defaults, token_file: TokenFile, tokens: TokenResolver
) -> Sequence[RouteGroup]:
    """Return all ACL route families."""
    return (
        *(CollectionHandlers(kind, caller, defaults) for kind in COLLECTIONS),
        Tokens(caller, defaults),
        TemplatedPolicies(defaults),
        Logins(caller, defaults),
        LegacyTokens(caller, defaults),
        ReadOnlyRoutes(caller, defaults, tokens),
        AgentTokens(token_file, defaults),
    )
