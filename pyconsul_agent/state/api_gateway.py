"""Computes the API gateway state that the leader stores: gateway and route `Status`, and `bound-api-gateway`.

The result depends only on the config entries. The leader writes only the differences from the stored entries, so any
leader converges to the same state and then stops writing. Condition types, reasons and most messages match Consul's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.state import config_entry
from pyconsul_agent.state.discovery_chain import CompileRequest, compile_chain
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.structs.api_gateway_rules import route_hosts, route_services, selects_listener
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.config_api_gateway import (
    APIGatewayConfigEntry,
    APIGatewayListener,
    BoundAPIGatewayConfigEntry,
    BoundAPIGatewayListener,
    Condition,
    ControlledEntry,
    HTTPRouteConfigEntry,
    HTTPRouteRule,
    ResourceReference,
    Route,
    Status,
)
from pyconsul_agent.structs.config_kinds import API_GATEWAY, BOUND_API_GATEWAY, HTTP_ROUTE, TCP_ROUTE, ConfigEntry
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain
from pyconsul_agent.structs.slices import Steps
from pyconsul_agent.wire import envoy_routes
from pyconsul_agent.wire.go.gotypes import quote

SET_STATUS = "upsert-with-status-cas"
UPSERT = "upsert-cas"
DELETE = "delete-cas"
ROUTES_PER_SLICE = 32
WHOLE_ENTRY = ResourceReference()

Chains = dict[str, CompiledDiscoveryChain]
RuleProblems = Callable[[HTTPRouteRule, Chains], list[str]]
"""A function that returns the reasons why a route rule cannot be combined with its services' routers."""


class EntryWrite(Record):
    """One command for the log. It applies only if the stored entry still has this entry's `ModifyIndex`."""

    op: str
    entry: ConfigEntry


def pending_writes(tables: Tables, now: GoTime, rule_problems: RuleProblems) -> Steps[list[EntryWrite]]:
    """Return the writes that bring statuses and bindings up to date, in the order in which to apply them.

    A gateway's status comes first, because Consul's agents must see a conflict before they see its second route.
    The routes come last, so that a route reports `Bound` only when it is.
    """
    gateways = {entry.name: _GatewayBinding(entry, tables) for entry in _entries_of_kind(tables, API_GATEWAY)}
    stored_bindings = {entry.name.lower(): entry for entry in _entries_of_kind(tables, BOUND_API_GATEWAY)}
    routes: list[Route] = [*_entries_of_kind(tables, HTTP_ROUTE), *_entries_of_kind(tables, TCP_ROUTE)]
    routes.sort(key=lambda route: route.create_index)  # the older route wins a tie between matches

    chains: Chains = {}
    acceptances = []
    for count, route in enumerate(routes, 1):
        acceptance = _accepted_condition(route, tables, chains)
        if acceptance.status == "True" and isinstance(route, HTTPRouteConfigEntry):
            acceptance = _with_closed_rules(acceptance, route, tables, chains, rule_problems)
        acceptances.append(acceptance)
        for parent in route.parents or ():
            if parent.name in gateways:
                gateways[parent.name].bind(route, parent, is_accepted=acceptance.status == "True")
        if count % ROUTES_PER_SLICE == 0:
            yield

    writes: list[EntryWrite] = []
    for gateway in gateways.values():
        writes += _status_write(gateway.entry, gateway.conditions(), now)
    for gateway in gateways.values():
        writes += _binding_write(gateway.binding(), stored_bindings.pop(gateway.entry.name.lower(), None))
    writes += [EntryWrite(DELETE, orphan) for orphan in stored_bindings.values()]
    for route, acceptance in zip(routes, acceptances, strict=True):
        bindings = [_parent_condition(route, parent, gateways) for parent in route.parents or ()]
        writes += _status_write(route, [acceptance, *bindings], now)
    return writes


def _entries_of_kind(tables: Tables, kind: str) -> list[Any]:
    return tables.config_entries.scan(config_entry.entry_key(kind, ""))


def _condition(
    kind: str, status: bool, reason: str, message: str, resource: ResourceReference = WHOLE_ENTRY
) -> Condition:
    return Condition(type=kind, status=str(status), reason=reason, message=message, resource=resource)


def _route_reference(route: Route) -> ResourceReference:
    return ResourceReference(kind=route.KIND, name=route.name)


# --- routes -----------------------------------------------------------------------------------------------------


def is_newly_refused(route: Route, tables: Tables) -> bool:
    """Return whether the stored status accepts a route that pyconsul would not serve, or only in part."""
    was_accepted = any(
        condition.type == "Accepted" and condition.status == "True" for condition in route.status.conditions or ()
    )
    rules = route.rules if isinstance(route, HTTPRouteConfigEntry) else None
    has_closed_rule = any(_rule_refusal(rule, tables, {}) for rule in rules or ())
    return was_accepted and (has_closed_rule or _accepted_condition(route, tables, {}).status != "True")


def _accepted_condition(route: Route, tables: Tables, chains: Chains) -> Condition:
    """Return a route's `Accepted` condition, regardless of its gateways. `chains` caches the discovery chains.

    An HTTP route is accepted if at least one of its rules is valid.
    """
    names = [service.name for service in route_services(route)]
    if not names:
        message = "route must target at least one upstream service"
        return _condition("Accepted", False, "NoUpstreamServicesTargeted", message)
    if isinstance(route, HTTPRouteConfigEntry):
        problem = next(envoy_routes.host_problems(route), None)
        refusals = [_rule_refusal(rule, tables, chains) for rule in route.rules or () if rule.services]
        if problem is None and all(refusals):
            problem = refusals[0]
    else:
        problem = next(_service_problems(route.PROTOCOL, names, tables, chains), None)
    if problem is not None:
        return _condition("Accepted", False, "InvalidDiscoveryChain", problem)
    return _condition("Accepted", True, "Accepted", "route is valid")


def _with_closed_rules(
    acceptance: Condition, route: HTTPRouteConfigEntry, tables: Tables, chains: Chains, rule_problems: RuleProblems
) -> Condition:
    """Add the rules that respond with 503 to the condition's message.

    The route stays accepted, because its other rules are served.

    Refusing it would also pass the requests of such a rule to another route with a shorter prefix.
    """
    messages = []
    for position, rule in enumerate(route.rules or ()):
        problems = []
        if refusal := _rule_refusal(rule, tables, chains):
            problems = [refusal]
        elif rule.filters.url_rewrite or any(service.filters.url_rewrite for service in rule.services or ()):
            problems = rule_problems(rule, chains)
        messages += [f"Rule[{position}] responds with 503: {problem}" for problem in problems]
    if not messages:
        return acceptance
    return replace(acceptance, message=f"{acceptance.message}, but {'; '.join(messages)}")


def _rule_refusal(rule: HTTPRouteRule, tables: Tables, chains: Chains) -> str | None:
    """Return the first reason why a rule of an HTTP route is invalid, or None."""
    names = [service.name for service in rule.services or ()]
    service_problems = _service_problems(HTTPRouteConfigEntry.PROTOCOL, names, tables, chains)
    return next(envoy_routes.rule_problems(rule), None) or next(service_problems, None)


def _service_problems(protocol: str, names: Sequence[str], tables: Tables, chains: Chains) -> Iterator[str]:
    """Yield the reasons why a route cannot target these services.

    compat: every service is validated, whereas Consul uses only the last one.
    """
    for name in names:
        if name not in chains:
            request = CompileRequest(name, config_entry.VALIDATION_DATACENTER, config_entry.VALIDATION_TRUST_DOMAIN)
            try:
                chains[name] = compile_chain(request, config_entry.chain_entries(tables, name)[0])
            except RPCError as error:
                yield str(error)
                continue
        if chains[name].protocol != protocol:
            detail = f"service {quote(name)} has protocol {quote(chains[name].protocol)}"
            yield f"route protocol does not match targeted service protocol: {detail}"


def _parent_condition(route: Route, parent: ResourceReference, gateways: Mapping[str, _GatewayBinding]) -> Condition:
    if parent.name not in gateways:
        return _condition("Bound", False, "GatewayNotFound", "gateway was not found", parent)
    gateway = gateways[parent.name]
    if refusal := gateway.refusals.get((_route_reference(route), parent)):
        return _condition("Bound", False, "FailedToBind", refusal, parent)
    message = "successfully bound route"
    for listener in gateway.listeners_named_by(parent):
        if listener.protocol == route.PROTOCOL and gateway.has_conflict(listener):
            message += f", but listener {listener.name} is closed because it has more than one route"
    return _condition("Bound", True, "Bound", message, parent)


# --- gateways ---------------------------------------------------------------------------------------------------


class _GatewayBinding:
    """A gateway's state during route binding. `refusals` has the reason for each route and parent that failed."""

    def __init__(self, entry: APIGatewayConfigEntry, tables: Tables) -> None:
        self.entry = entry
        self.refusals: dict[tuple[ResourceReference, ResourceReference], str] = {}
        self._listeners = entry.listeners or ()
        self._routes: dict[str, dict[ResourceReference, None]] = {listener.name: {} for listener in self._listeners}
        self._services: dict[str, dict[ResourceReference, None]] = {}
        self._missing_certificates = {
            certificate
            for listener in self._listeners
            for certificate in listener.tls.certificates or ()
            if tables.config_entries.get(config_entry.entry_key(certificate.kind, certificate.name)) is None
        }

    def listeners_named_by(self, parent: ResourceReference) -> list[APIGatewayListener]:
        return [listener for listener in self._listeners if selects_listener(parent, self.entry.name, listener)]

    def bind(self, route: Route, parent: ResourceReference, *, is_accepted: bool) -> None:
        """Attach a route to each compatible listener that the parent reference selects."""
        listeners = self.listeners_named_by(parent)
        refusals = [self._binding_refusal(route, listener, is_accepted) for listener in listeners]
        matching_listeners = [
            listener for listener, refusal in zip(listeners, refusals, strict=True) if refusal is None
        ]
        if not matching_listeners:
            bind_error = f"failed to bind route {route.name} to gateway {self.entry.name}"
            bind_error += f" with listener '{parent.section_name}'"
            self.refusals[_route_reference(route), parent] = (
                "; ".join(dict.fromkeys(filter(None, refusals))) or bind_error
            )
            return
        for listener in matching_listeners:
            self._routes[listener.name][_route_reference(route)] = None
        for service in route_services(route):
            self._services.setdefault(service.name, {})[_route_reference(route)] = None

    def _binding_refusal(self, route: Route, listener: APIGatewayListener, is_accepted: bool) -> str | None:
        prefix = f"failed to bind route to gateway {self.entry.name}"
        if self._missing_certificates.intersection(listener.tls.certificates or ()):
            return f"{prefix}: gateway has not been accepted, because listener {listener.name} lacks a certificate"
        if not is_accepted:
            return f"{prefix}: route has not been accepted"
        if listener.protocol != route.PROTOCOL:
            prefix = f"failed to bind route {route.name} to gateway {self.entry.name}"
            return f"{prefix}: listener {listener.name} is not a {route.PROTOCOL} listener"
        if isinstance(route, HTTPRouteConfigEntry) and not route_hosts(route, listener):
            return f"{prefix}: listener {listener.name} does not have any hostnames that match the route"
        return None

    def has_conflict(self, listener: APIGatewayListener) -> bool:
        """Return whether the port of a TCP listener has several routes. Listeners may share a port."""
        if listener.protocol != "tcp":
            return False
        same_port_listeners = [
            other_listener for other_listener in self._listeners if other_listener.port == listener.port
        ]
        return len({route for other_listener in same_port_listeners for route in self._routes[other_listener.name]}) > 1

    def conditions(self) -> list[Condition]:
        if self._missing_certificates:
            conditions = [
                _condition("Accepted", False, "InvalidCertificates", "gateway references invalid certificates")
            ]
        else:
            conditions = [_condition("Accepted", True, "Accepted", "gateway is valid")]
        for listener in self._listeners:
            resource = ResourceReference(kind=API_GATEWAY, name=self.entry.name, section_name=listener.name)
            if missing_certificates := [
                reference for reference in listener.tls.certificates or () if reference in self._missing_certificates
            ]:
                message = "; ".join(
                    f"certificate {quote(reference.name)} not found" for reference in missing_certificates
                )
                conditions.append(_condition("ResolvedRefs", False, "InvalidCertificateRef", message, resource))
            else:
                conditions.append(_condition("ResolvedRefs", True, "ResolvedRefs", "resolved refs", resource))
            if self.has_conflict(listener):
                message = "TCP-based listeners currently only support binding a single route"
                conditions.append(_condition("Conflicted", True, "RouteConflict", message, resource))
            else:
                conditions.append(
                    _condition("Conflicted", False, "NoConflict", "listener has no route conflicts", resource)
                )
        return conditions

    def binding(self) -> BoundAPIGatewayConfigEntry:
        listeners = []
        for listener in self._listeners:
            certificates = tuple(
                reference
                for reference in listener.tls.certificates or ()
                if reference not in self._missing_certificates
            )
            routes = tuple(self._routes[listener.name])
            listeners.append(
                BoundAPIGatewayListener(name=listener.name, routes=routes or None, certificates=certificates or None)
            )
        services = {name: tuple(routes) for name, routes in sorted(self._services.items())}
        return BoundAPIGatewayConfigEntry(
            kind=BOUND_API_GATEWAY, name=self.entry.name, listeners=tuple(listeners), services=services or None
        )


# --- comparing with what is stored ------------------------------------------------------------------------------


def _condition_key(condition: Condition) -> tuple[str, str, str, str]:
    resource = condition.resource or WHOLE_ENTRY
    return condition.type, resource.kind, resource.name, resource.section_name


def _status_write(entry: ControlledEntry, conditions: Sequence[Condition], now: GoTime) -> list[EntryWrite]:
    """Return the status write, if any.

    A condition keeps `LastTransitionTime` while its status and reason are unchanged.
    """
    old_conditions = sorted(entry.status.conditions or (), key=_condition_key)
    previous = {_condition_key(condition): condition for condition in old_conditions}
    new_conditions = []
    for condition in sorted(conditions, key=_condition_key):
        old_condition = previous.get(_condition_key(condition))
        if old_condition is not None and (old_condition.status, old_condition.reason) == (
            condition.status,
            condition.reason,
        ):
            new_conditions.append(replace(old_condition, message=condition.message))
        else:
            new_conditions.append(replace(condition, last_transition_time=now))
    if new_conditions == old_conditions:
        return []
    return [EntryWrite(SET_STATUS, replace(entry, status=Status(conditions=tuple(new_conditions))))]


def _binding_write(
    desired: BoundAPIGatewayConfigEntry, existing: BoundAPIGatewayConfigEntry | None
) -> list[EntryWrite]:
    if existing is None:
        return [EntryWrite(UPSERT, desired)]
    if _comparable_binding(existing) == _comparable_binding(desired):
        return []
    return [EntryWrite(UPSERT, replace(desired, modify_index=existing.modify_index))]


def _comparable_binding(entry: BoundAPIGatewayConfigEntry) -> object:
    """Return a binding in a form that ignores the order of references, which differs under a Consul leader."""
    listeners = [
        (listener.name, set(listener.routes or ()), set(listener.certificates or ()))
        for listener in entry.listeners or ()
    ]
    services = {name: set(routes) for name, routes in (entry.services or {}).items() if routes}
    return entry.name, listeners, services
