"""Confines an invalid regular expression in an intention or a service router to its own rule.

Envoy rejects a whole route table because of one such expression, and neither Consul nor pyconsul refuses to store it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.config_routing import ServiceRouteHTTPMatch
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain, DiscoveryRoute
from pyconsul_agent.structs.intention import Intention, IntentionHTTPPermission, IntentionPermission, needs_jwt
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.go.regexp import re2_syntax_error
from pyconsul_agent.xds.elements import split_literal_prefix


def sanitize_permissions(permissions: Iterable[IntentionPermission]) -> Iterator[IntentionPermission]:
    """Yield the permissions in a form that Envoy accepts, and that never allows more than the author intended.

    An invalid permission allows nothing. If it restricts access, it denies every request that it might have matched.
    """
    for permission in permissions:
        if permission.http is None or _match_problem(permission.http) is None:
            yield permission
        elif permission.action != "allow" or needs_jwt(permission):
            yield IntentionPermission(action="deny", http=_drop_invalid_conditions(permission.http))


def intention_problems(intentions: Iterable[Intention]) -> Iterator[str]:
    """Yield a message for each permission that `sanitize_permissions` changes."""
    for intention in intentions:
        for position, permission in enumerate(intention.permissions or ()):
            if permission.http is not None and (problem := _match_problem(permission.http)):
                yield f"Permissions[{position}] of the source {intention.source_name} allows no requests: {problem}"


def route_problem(route: DiscoveryRoute) -> str | None:
    """Return the reason why Envoy would reject a route of a service router, or None."""
    match = route.definition.match if route.definition else None
    return _match_problem(match.http) if match is not None and match.http is not None else None


def router_problems(chain: CompiledDiscoveryChain) -> Iterator[str]:
    """Yield a message for each route of a chain's router that is skipped."""
    for position, route in enumerate((chain.nodes or {})[chain.start_node].routes or ()):
        if problem := route_problem(route):
            yield f"service-router {chain.service_name}: Routes[{position}] is skipped: {problem}"


def _match_problem(match: IntentionHTTPPermission | ServiceRouteHTTPMatch) -> str | None:
    expressions = [match.path_regex, *(header.regex for header in match.header or ())]
    if isinstance(match, ServiceRouteHTTPMatch):
        expressions += [parameter.regex for parameter in match.query_param or ()]
    for expression in filter(None, expressions):
        if error := re2_syntax_error(expression):
            return f"invalid regular expression {quote(expression)}: {error}"
    return None


def _drop_invalid_conditions(http: IntentionHTTPPermission) -> IntentionHTTPPermission:
    """Drop the invalid conditions. Of an invalid path expression, the literal text at its start remains."""
    headers = tuple(header for header in http.header or () if not (header.regex and re2_syntax_error(header.regex)))
    if http.path_regex and re2_syntax_error(http.path_regex):
        # With unbalanced parentheses, any `|` may begin an alternative that has another prefix.
        prefix = "" if "|" in http.path_regex else split_literal_prefix(http.path_regex)[0]
        http = replace(http, path_regex="", path_prefix=prefix)
    return replace(http, header=headers)
