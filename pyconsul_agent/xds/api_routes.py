"""Turns the `http-route` entries of one port into Envoy's virtual hosts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.structs.api_gateway_rules import route_hosts
from pyconsul_agent.structs.config_api_gateway import (
    APIGatewayListener,
    HTTPHeaderFilter,
    HTTPHeaderMatch,
    HTTPMatch,
    HTTPPathMatch,
    HTTPQueryMatch,
    HTTPRouteConfigEntry,
    HTTPRouteRule,
    HTTPService,
    RetryFilter,
    TimeoutFilter,
)
from pyconsul_agent.structs.config_effect import unserved_features
from pyconsul_agent.structs.config_kinds import WILDCARD
from pyconsul_agent.structs.config_options import HTTPHeaderModifiers
from pyconsul_agent.structs.config_routing import ServiceRouteDestination
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain
from pyconsul_agent.wire import envoy_routes
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import elements, outbound
from pyconsul_agent.xds.chained_routes import UNAVAILABLE, header_fields, merge_router_routes

ANY_REQUEST = HTTPMatch(path=HTTPPathMatch(match="prefix", value="/"))
WEIGHT_SUM = 10_000
MILLION = 1_000_000

Chains = Mapping[str, CompiledDiscoveryChain]
ReportProblem = Callable[[str], None]


class _Matcher(Record):
    """One match of a rule, with Envoy's routes for it."""

    match: HTTPMatch
    rows: list[Document]

    def rank(self) -> tuple[int, int, int]:
        """Return the sort key: longest path first, then most headers, then most query parameters."""
        return -len(self.match.path.value), -len(self.match.headers or ()), -len(self.match.query or ())


def virtual_hosts(
    listener: APIGatewayListener, routes: Sequence[HTTPRouteConfigEntry], chains: Chains, report: ReportProblem
) -> list[Document]:
    """Build one virtual host for each host name. Of two matches with the same rank, the earlier one wins."""
    matchers_by_host: dict[str, list[_Matcher]] = {}
    for route in routes:
        if problem := next(envoy_routes.host_problems(route), None):
            report(f"http-route {route.name}: {problem}")
            continue
        matchers, problems = _build_matchers(route, chains)
        for problem in problems:
            report(f"http-route {route.name}: {problem}")
        for host in route_hosts(route, listener):
            matchers_by_host.setdefault(host, []).extend(matchers)
    hosts = []
    # Envoy has to compare ports if any host has one. The other hosts must then still match with every port, which
    # Envoy tries after the exact domains.
    port = WILDCARD if any(":" in host for host in matchers_by_host) else listener.port
    for host, matchers in sorted(matchers_by_host.items()):
        domains = [host] if host == WILDCARD or ":" in host else [host, f"{host}:{port}"]
        rows = [row for matcher in sorted(matchers, key=_Matcher.rank) for row in matcher.rows]
        hosts.append({"name": host, "domains": domains, "routes": rows})
    return hosts


def _build_matchers(route: HTTPRouteConfigEntry, chains: Chains) -> tuple[list[_Matcher], list[str]]:
    """Return the matchers of a route, and its problems. A rule that cannot be served responds with 503.

    Leaving the rule out would pass its requests to another rule with a shorter prefix.
    """
    # An unknown field may be a restriction, such as a JWT filter.
    unknown_features = unserved_features(replace(route, rules=None))
    problems = [f"{part} cannot be honored, so the route is closed" for part in unknown_features]
    matchers = []
    for position, rule in enumerate(route.rules or ()):
        causes = list(envoy_routes.rule_problems(rule))
        causes += [
            f"{part} cannot be honored"
            for part in unserved_features(replace(route, rules=(rule,)))
            if not unknown_features
        ]
        problems += [f"Rule[{position}] is closed: {cause}" for cause in causes]
        usable_chains = {} if unknown_features or causes else chains
        matchers += [
            _Matcher(match, _routes_for_match(rule, match, usable_chains, problems.append))
            for match in rule.matches or (ANY_REQUEST,)
            if not any(envoy_routes.match_problems(match))
        ]
    return matchers, problems


def rule_problems(rule: HTTPRouteRule, chains: Chains) -> list[str]:
    """Return the reasons why a gateway responds with 503 to requests for these services, instead of routing them."""
    problems: list[str] = []
    for match in rule.matches or (ANY_REQUEST,):
        _routes_for_match(rule, match, chains, problems.append)
    return list(dict.fromkeys(problems))


def _routes_for_match(rule: HTTPRouteRule, match: HTTPMatch, chains: Chains, report: ReportProblem) -> list[Document]:
    """Build the routes for one match. Every request that matches is handled by them, even if only with a 503."""
    condition = _route_match(match)
    services = [service for service in rule.services or () if service.weight > 0] or rule.services or ()
    weighted_routes = []
    for service in services:
        rows = [{"match": condition, **UNAVAILABLE}]
        if service.name in chains:
            try:
                rows = service_routes(condition, _merge_filters(rule, service), _http_routes(chains[service.name]))
            except ValueError as error:
                report(f"service {service.name}: {error}")
        weighted_routes.append((max(service.weight, 1), rows))
    if not weighted_routes:
        return [{"match": condition, **UNAVAILABLE}]
    if len(weighted_routes) == 1:
        return weighted_routes[0][1]
    return _as_weighted_clusters(weighted_routes) or _fractional_routes(weighted_routes)


def service_routes(match: Document, filters: ServiceRouteDestination, router_rows: list[Document]) -> list[Document]:
    """Build one service's routes for a match. Raises ValueError if its router cannot be translated.

    Envoy replaces a prefix literally, so rewriting `/v1` to `/` would turn `/v1/count` into `//count`. Such a rewrite
    first gets routes for `/v1/`, which replace that slash too.
    """
    rows = merge_router_routes(match, filters, router_rows)
    prefix = match.get("prefix")
    if prefix and not prefix.endswith("/") and filters.prefix_rewrite.endswith("/"):
        return merge_router_routes({**match, "prefix": f"{prefix}/"}, filters, router_rows) + rows
    return rows


def _http_routes(chain: CompiledDiscoveryChain) -> list[Document]:
    if chain.protocol != HTTPRouteConfigEntry.PROTOCOL:
        raise ValueError(f"its protocol is {chain.protocol}, but the route needs {HTTPRouteConfigEntry.PROTOCOL}")
    return outbound.chain_routes(chain)


def _route_match(match: HTTPMatch) -> Document:
    path = match.path
    path_match: Document = {"prefix": path.value or "/"}
    if path.match == "exact":
        path_match = {"path": path.value}
    elif path.match == "regex":
        path_match = {"safe_regex": {"regex": path.value}}
    headers = [_condition_matcher(header) for header in match.headers or ()]
    if match.method:
        headers.append({"name": ":method", "string_match": elements.string_matcher(regex=match.method)})
    return {
        **path_match,
        "headers": headers,
        "query_parameters": [_condition_matcher(condition) for condition in match.query or ()],
    }


def _condition_matcher(condition: HTTPHeaderMatch | HTTPQueryMatch) -> Document:
    """Return a header or query matcher. An empty prefix or suffix matches any value.

    compat: Consul drops a condition whose value is empty.
    """
    if condition.match == "regex":
        return {"name": condition.name, "string_match": elements.string_matcher(regex=condition.value)}
    if condition.match == "exact" or (condition.match in ("prefix", "suffix") and condition.value):
        return {"name": condition.name, "string_match": {condition.match: condition.value}}
    return {"name": condition.name, "present_match": True}


def _merge_filters(rule: HTTPRouteRule, service: HTTPService) -> ServiceRouteDestination:
    """Merge a rule's filters with those of one of its services. The service's filters take precedence."""
    rewrite = service.filters.url_rewrite or rule.filters.url_rewrite
    retry = service.filters.retry_filter or rule.filters.retry_filter or RetryFilter()
    timeouts = service.filters.timeout_filter or rule.filters.timeout_filter or TimeoutFilter()
    return ServiceRouteDestination(
        prefix_rewrite=rewrite.path if rewrite else "",
        request_timeout=timeouts.request_timeout,
        idle_timeout=timeouts.idle_timeout,
        num_retries=retry.num_retries,
        retry_on=retry.retry_on,
        retry_on_status_codes=retry.retry_on_status_codes,
        retry_on_connect_failure=retry.retry_on_connect_failure,
        request_headers=_merge_header_modifiers(rule.filters.headers, service.filters.headers),
        response_headers=_merge_header_modifiers(rule.response_filters.headers, service.response_filters.headers),
    )


def _merge_header_modifiers(*filter_lists: Iterable[HTTPHeaderFilter] | None) -> HTTPHeaderModifiers:
    filters = [modifier for filter_list in filter_lists for modifier in filter_list or ()]
    return HTTPHeaderModifiers(
        add={name.lower(): value for modifier in filters for name, value in (modifier.add or {}).items()},
        set={name.lower(): value for modifier in filters for name, value in (modifier.set or {}).items()},
        remove=tuple(name.lower() for modifier in filters for name in modifier.remove or ()),
    )


# --- several services -------------------------------------------------------------------------------------------


def _as_weighted_clusters(weighted_routes: Sequence[tuple[int, list[Document]]]) -> list[Document] | None:
    """Combine the services into one route. Return None if they differ in more than their clusters and headers."""
    if any(len(rows) != 1 or "route" not in rows[0] for _, rows in weighted_routes):
        return None
    total = sum(weight for weight, _ in weighted_routes)
    clusters = []
    base_routes = []
    for weight, (row,) in weighted_routes:
        action = dict(row["route"])
        name = action.pop("cluster", None)
        split = action.pop("weighted_clusters", None)
        base_routes.append({"match": row["match"], "route": action})
        targets = split["clusters"] if split else [{"name": name, "weight": 1}]
        inner_total = sum(target["weight"] for target in targets)
        for target in targets:
            scaled_weight = round(WEIGHT_SUM * weight * target["weight"] / (total * inner_total))
            clusters.append({"name": target["name"], "weight": max(scaled_weight, 1), **header_fields(row, target)})
    if any(base_route != base_routes[0] for base_route in base_routes):
        return None
    return [{**base_routes[0], "route": {**base_routes[0]["route"], "weighted_clusters": {"clusters": clusters}}}]


def _fractional_routes(weighted_routes: Sequence[tuple[int, list[Document]]]) -> list[Document]:
    """Give each service its own routes, which match only a fraction of the requests.

    Envoy draws one random number for a request and compares it with the fraction of every route. So the fractions are
    cumulative, and the last service takes the rest.
    """
    total = sum(weight for weight, _ in weighted_routes)
    fractional_rows: list[Document] = []
    cumulative_weight = 0
    for weight, rows in weighted_routes[:-1]:
        cumulative_weight += weight
        fraction = {"default_value": {"numerator": MILLION * cumulative_weight // total, "denominator": "MILLION"}}
        fractional_rows += [{**row, "match": {**row["match"], "runtime_fraction": fraction}} for row in rows]
    return fractional_rows + weighted_routes[-1][1]
