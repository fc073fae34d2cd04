"""Compiles the discovery chain of a service: from config entries to a graph of routers, splitters and resolvers.

This module is pure. The input is a `ChainEntries` keyed by lowercase service name. Targets are named
`[subset.]service.default.dc`, with a second `.default` for the partition in the Consul 1.16 format. Conflicting entries
raise RPCError with Consul's message.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import MutableRecord, Record, field, replace
from pyconsul_agent.state.config_rules import HASH_BASED_POLICIES, normalized_weight, to_float32
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.catalog import MeshGatewayConfig, TransparentProxyConfig
from pyconsul_agent.structs.config_entry import ProxyConfigEntry, ServiceConfigEntry
from pyconsul_agent.structs.config_routing import (
    ServiceResolverConfigEntry,
    ServiceResolverFailover,
    ServiceResolverSubset,
    ServiceRoute,
    ServiceRouteDestination,
    ServiceRouteHTTPMatch,
    ServiceRouteMatch,
    ServiceRouterConfigEntry,
    ServiceSplit,
    ServiceSplitterConfigEntry,
)
from pyconsul_agent.structs.discovery_chain import (
    CompiledDiscoveryChain,
    DiscoveryFailover,
    DiscoveryGraphNode,
    DiscoveryResolver,
    DiscoveryRoute,
    DiscoverySplit,
    DiscoveryTarget,
)
from pyconsul_agent.wire.go.gotypes import quote
lazy from pyconsul_agent.structs.config_options import HTTPHeaderModifiers
lazy from pyconsul_agent.wire.go.hashstructure import hash_struct, hash_value

DEFAULT_NAMESPACE = "default"
DEFAULT_PROTOCOL = "tcp"
CONNECT_TIMEOUT = Duration(5_000_000_000)
WILDCARD = "*"
HTTP_LIKE_PROTOCOLS = frozenset(["http", "http2", "grpc"])
DEPTH_MAX = 100
"""The maximum nesting depth of splitters."""

FLATTENED_SPLITS_MAX = 10_000
"""The maximum number of splits in one splitter, after nested splitters are flattened."""


class ChainEntries(MutableRecord):
    """The config entries of a chain, by the `key` of their service name."""

    routers: dict[str, ServiceRouterConfigEntry] = field(default_factory=dict)
    splitters: dict[str, ServiceSplitterConfigEntry] = field(default_factory=dict)
    resolvers: dict[str, ServiceResolverConfigEntry] = field(default_factory=dict)
    services: dict[str, ServiceConfigEntry] = field(default_factory=dict)
    proxy: ProxyConfigEntry | None = None


def key(service: str) -> str:
    """Return the lookup key for a service name."""
    return service.lower()


class CompileRequest(Record):
    """The service and datacenter to compile a chain for, and the overrides to apply."""

    service: str
    datacenter: str
    trust_domain: str
    mesh_gateway: str = ""
    protocol: str = ""
    connect_timeout: Duration = Duration(0)
    with_partitions: bool = False
    """Whether to use the Consul 1.16 format, which includes the partition in names and has additional fields."""
    proxy_datacenter: str = ""
    """The proxy's datacenter, if it differs from `datacenter`.

    In the Consul 1.10 format, targets in that datacenter need no gateway.
    """


def is_http_like(protocol: str) -> bool:
    """Return whether the protocol allows routing of individual requests."""
    return protocol.lower() in HTTP_LIKE_PROTOCOLS


def compile_chain(request: CompileRequest, entries: ChainEntries) -> CompiledDiscoveryChain:
    """Compile a discovery chain. Raises RPCError if the entries conflict."""
    return _Compiler(request, entries).compile()


class _Node(MutableRecord):
    """A discovery chain node under construction."""

    type: str
    name: str
    routes: list[tuple[ServiceRoute, str]] = field(default_factory=list)
    splits: list[DiscoverySplit] = field(default_factory=list)
    resolver: DiscoveryResolver | None = None
    balancer: ServiceResolverConfigEntry | None = None

    @property
    def place(self) -> str:
        return f"{self.type}:{self.name}"


class _Compiler:
    """The state of one compilation."""

    def __init__(self, request: CompileRequest, entries: ChainEntries) -> None:
        self._request = request
        self._entries = entries
        self._has_non_http_override = request.protocol != "" and not is_http_like(request.protocol)
        self._protocol = ""
        self._nodes: dict[str, _Node] = {}
        self._splitters: dict[str, _Node] = {}
        self._resolver_nodes: dict[str, _Node] = {}
        self._targets: dict[str, DiscoveryTarget] = {}
        self._retained_target_ids: set[str] = set()
        self._uses_l7_routing = False
        self._applied_overrides: set[str] = set()
        self._depth = 0
        self._partition = DEFAULT_NAMESPACE if request.with_partitions else ""
        self._tenancy = f"{DEFAULT_NAMESPACE}.{DEFAULT_NAMESPACE}" if request.with_partitions else DEFAULT_NAMESPACE

    def compile(self) -> CompiledDiscoveryChain:
        start = self._assemble_chain()
        self._reject_cycles(start)
        self._flatten_splitters()
        self._drop_unused(start)
        request = self._request
        if self._uses_l7_routing and not is_http_like(self._protocol):
            raise RPCError(
                f"discovery chain {quote(request.service)} uses a protocol {quote(self._protocol)} "
                "that does not permit advanced routing or splitting behavior"
            )
        if request.protocol and request.protocol != self._protocol:
            self._protocol = request.protocol
            self._applied_overrides.add("protocol")
        chain = CompiledDiscoveryChain(
            service_name=request.service,
            namespace=DEFAULT_NAMESPACE,
            datacenter=request.datacenter,
            customization_hash=_customization_hash(request, self._applied_overrides),
            protocol=self._protocol,
            start_node=start,
            nodes={
                node_key: _to_graph_node(node, request.with_partitions)
                for node_key, node in sorted(self._nodes.items())
            },
            targets={name: self._targets[name] for name in sorted(self._retained_target_ids)},
        )
        return self._to_newer_format(chain) if request.with_partitions else chain

    def _to_newer_format(self, chain: CompiledDiscoveryChain) -> CompiledDiscoveryChain:
        start_resolver = self._nodes[chain.start_node].resolver
        defaults = self._entries.services.get(key(chain.service_name))
        extensions = [
            extension
            for entry in (self._entries.proxy, defaults)
            if entry
            for extension in entry.envoy_extensions or ()
        ]
        return replace(
            chain,
            partition=self._partition,
            default=start_resolver is not None
            and start_resolver.default
            and self._targets[start_resolver.target].service == chain.service_name,
            service_meta=defaults.meta if defaults is not None else None,
            envoy_extensions=tuple(extensions) or None,
        )

    # --- nodes ----------------------------------------------------------------------------------------------------

    def _assemble_chain(self) -> str:
        service = self._request.service
        router = self._entries.routers.get(key(service))
        if router is not None and self._has_non_http_override:
            router = None
            self._applied_overrides.add("protocol")
        if router is None:
            return self._splitter_or_resolver(service).place
        node = _Node("router", f"{router.name}.{self._tenancy}")
        self._uses_l7_routing = True
        self._record_protocol(router.name)
        for route in router.routes or ():
            destination = route.destination or ServiceRouteDestination(service=service)
            target_service = destination.service or service
            if destination.service_subset:
                next_node = self._resolve_target(self._ensure_target(target_service, destination.service_subset))
            else:
                next_node = self._splitter_or_resolver(target_service)
            node.routes.append((route, next_node.place))
        catch_all_route = ServiceRoute(
            match=ServiceRouteMatch(http=ServiceRouteHTTPMatch(path_prefix="/")),
            destination=ServiceRouteDestination(
                service=router.name, namespace=DEFAULT_NAMESPACE, partition=self._partition
            ),
        )
        node.routes.append((catch_all_route, self._splitter_or_resolver(router.name).place))
        self._nodes[node.place] = node
        return node.place

    def _splitter_or_resolver(self, service: str) -> _Node:
        return self._splitter_node(service) or self._resolve_target(self._ensure_target(service))

    def _splitter_node(self, service: str) -> _Node | None:
        name = f"{service}.{self._tenancy}"
        if name in self._splitters:
            return self._splitters[name]
        entry = self._entries.splitters.get(key(service))
        if entry is not None and self._has_non_http_override:
            entry = None
            self._applied_overrides.add("protocol")
        if entry is None:
            return None
        node = _Node("splitter", name)
        # Register the splitter before its children, so that a cycle stops here.
        self._splitters[name] = self._nodes[node.place] = node
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise RPCError(f"discovery chain {quote(self._request.service)} has too many splitters in a row")
        for split in entry.splits or ():
            target_service = split.service or service
            next_node = None
            if key(target_service) != key(service) and not split.service_subset:
                next_node = self._splitter_node(target_service)
            if next_node is None:
                next_node = self._resolve_target(self._ensure_target(target_service, split.service_subset))
                if node.balancer is None and _is_hash_based(next_node.balancer):
                    node.balancer = next_node.balancer
            node.splits.append(
                DiscoverySplit(definition=split, weight=to_float32(split.weight), next_node=next_node.place)
            )
        self._uses_l7_routing = True
        self._depth -= 1
        return node

    def _resolve_target(self, target: DiscoveryTarget, *, for_failover: bool = False) -> _Node:
        history: list[str] = []
        while True:
            if target.id in self._resolver_nodes:
                return self._resolver_nodes[target.id]
            if not target.peer:
                self._record_protocol(target.service)
            stored_entry = self._entries.resolvers.get(key(target.service))
            entry = stored_entry or ServiceResolverConfigEntry(name=target.service)
            if target.id in history:
                cycle_text = " -> ".join([*history, target.id])
                raise RPCError(f"detected circular resolver redirect: [{cycle_text}]")
            history.append(target.id)
            if entry.redirect is not None:
                redirect = entry.redirect
                redirected_target = self._rewrite_target(
                    target, redirect.service, redirect.service_subset, redirect.datacenter, redirect.peer
                )
                if redirected_target.id != target.id:
                    target = redirected_target
                    continue
            if not target.service_subset and entry.default_subset:
                target = self._rewrite_target(target, "", entry.default_subset, "")
                continue
            break
        if target.service_subset and target.service_subset not in (entry.subsets or {}):
            raise RPCError(
                f"service {quote(target.service)} does not have a subset named {quote(target.service_subset)}"
            )
        return self._resolver_node(target, entry, for_failover)

    def _resolver_node(self, target: DiscoveryTarget, entry: ServiceResolverConfigEntry, for_failover: bool) -> _Node:
        timeout = entry.connect_timeout if entry.connect_timeout >= 1 else CONNECT_TIMEOUT
        if self._request.connect_timeout > 0 and timeout != self._request.connect_timeout:
            timeout = self._request.connect_timeout
            self._applied_overrides.add("timeout")
        target = self._configure_target(target, entry, timeout)
        self._targets[target.id] = target
        self._retained_target_ids.add(target.id)
        resolver = DiscoveryResolver(
            connect_timeout=timeout,
            request_timeout=entry.request_timeout,
            default=_is_default_resolver(entry),
            target=target.id,
        )
        node = _Node("resolver", target.id, resolver=resolver, balancer=entry)
        if for_failover:
            return node
        self._resolver_nodes[target.id] = self._nodes[node.place] = node
        rules: Mapping[str, ServiceResolverFailover] = entry.failover or {}
        rule = rules.get(target.service_subset) or rules.get(WILDCARD)
        if rule is not None and (failover_targets := self._failover_targets(target, rule)):
            policy = rule.policy or (self._entries.proxy.failover_policy if self._entries.proxy else None)
            names = [
                self._resolve_target(failover_target, for_failover=True).name for failover_target in failover_targets
            ]
            node.resolver = replace(resolver, failover=DiscoveryFailover(targets=tuple(names), policy=policy))
        return node

    def _failover_targets(self, target: DiscoveryTarget, rule: ServiceResolverFailover) -> list[DiscoveryTarget]:
        targets = [
            self._rewrite_target(
                target,
                failover_target.service,
                failover_target.service_subset,
                failover_target.datacenter,
                failover_target.peer,
            )
            for failover_target in rule.targets or ()
        ] or [
            self._rewrite_target(target, rule.service, rule.service_subset, datacenter)
            for datacenter in rule.datacenters or ("",)
        ]
        return [candidate for candidate in targets if candidate.id != target.id]

    # --- targets --------------------------------------------------------------------------------------------------

    def _ensure_target(self, service: str, subset: str = "", datacenter: str = "", peer: str = "") -> DiscoveryTarget:
        """Return a target, creating it if needed. A target at a peer has no datacenter or SNI."""
        datacenter = "" if peer else datacenter or self._request.datacenter
        start = f"{subset}.{service}" if subset else service
        name = f"{service}.{self._tenancy}.external.{peer}" if peer else f"{start}.{self._tenancy}.{datacenter}"
        if name not in self._targets:
            address = "" if peer else f"{start}.{DEFAULT_NAMESPACE}.{datacenter}.internal.{self._request.trust_domain}"
            self._targets[name] = DiscoveryTarget(
                id=name,
                service=service,
                service_subset=subset,
                namespace=DEFAULT_NAMESPACE,
                partition=self._partition,
                datacenter=datacenter,
                peer=peer,
                sni=address,
                name=address,
            )
        return self._targets[name]

    def _rewrite_target(
        self, target: DiscoveryTarget, service: str, subset: str, datacenter: str, peer: str = ""
    ) -> DiscoveryTarget:
        default_subset = target.service_subset if service in ("", target.service) else ""
        return self._ensure_target(
            service or target.service, subset or default_subset, datacenter or target.datacenter, peer
        )

    def _configure_target(
        self, target: DiscoveryTarget, entry: ServiceResolverConfigEntry, timeout: Duration
    ) -> DiscoveryTarget:
        """Return the target with the settings of its resolver and service-defaults applied."""
        defaults = self._entries.services.get(key(target.service))
        subset = (entry.subsets or {}).get(target.service_subset, ServiceResolverSubset())
        target = replace(target, connect_timeout=timeout, subset=subset)
        if defaults is not None and defaults.external_sni:
            target = replace(target, sni=defaults.external_sni, external=True)
            for setting, setting_name in (
                (entry.redirect, "redirects"),
                (entry.subsets, "subsets"),
                (entry.failover, "failover"),
            ):
                if setting:
                    raise RPCError(
                        f"service {quote(target.service)} has an external SNI set; "
                        f"cannot define {setting_name} for external services"
                    )
        if self._request.with_partitions:
            is_direct = any(
                defaults_entry and defaults_entry.transparent_proxy.dialed_directly
                for defaults_entry in (defaults, self._entries.proxy)
            )
            transparent_proxy = TransparentProxyConfig(dialed_directly=is_direct and not target.external)
            target = replace(target, transparent_proxy=transparent_proxy)
        local_datacenter = self._request.proxy_datacenter or self._request.datacenter
        if target.external or (target.datacenter == local_datacenter and not self._request.with_partitions):
            return replace(target, mesh_gateway=MeshGatewayConfig())
        mode = defaults.mesh_gateway.mode if defaults is not None else ""
        if not mode and self._entries.proxy is not None:
            mode = self._entries.proxy.mesh_gateway.mode
        if self._request.mesh_gateway and mode != self._request.mesh_gateway:
            mode = self._request.mesh_gateway
            self._applied_overrides.add("gateway")
        return replace(target, mesh_gateway=MeshGatewayConfig(mode=mode))

    def _record_protocol(self, service: str) -> None:
        """Record a service's protocol. Raises RPCError if it differs from the rest of the chain."""
        defaults = self._entries.services.get(key(service))
        protocol = defaults.protocol if defaults is not None else proxy_protocol(self._entries.proxy)
        protocol = (protocol or DEFAULT_PROTOCOL).lower()
        if not self._protocol:
            self._protocol = protocol
        elif self._protocol != protocol:
            raise RPCError(
                f"discovery chain {quote(self._request.service)} uses inconsistent protocols; "
                f"service {quote(service)} has {quote(protocol)} which is not {quote(self._protocol)}"
            )

    # --- the whole graph ------------------------------------------------------------------------------------------

    def _next_node_keys(self, node: _Node) -> list[str]:
        return [node_key for _, node_key in node.routes] + [split.next_node for split in node.splits]

    def _reject_cycles(self, start: str) -> None:
        path: list[str] = []
        stack: list[tuple[str, bool]] = [(start, False)]
        acyclic_keys: set[str] = set()
        while stack:
            node_key, is_leaving = stack.pop()
            if is_leaving:
                acyclic_keys.add(path.pop())
                continue
            if node_key in path:
                raise RPCError(f"detected circular reference: [{' -> '.join([*path, node_key])}]")
            if node_key in acyclic_keys:
                continue
            path.append(node_key)
            stack.append((node_key, True))
            stack += [(next_key, False) for next_key in self._next_node_keys(self._nodes[node_key])]

    def _flatten_splitters(self) -> None:
        has_changed = True
        while has_changed:
            has_changed = False
            for node in self._nodes.values():
                flat_splits: list[DiscoverySplit] = []
                for split in node.splits:
                    next_node = self._nodes[split.next_node]
                    has_changed |= next_node.type == "splitter"
                    if next_node.type == "splitter":
                        flat_splits += [_merge_split(split, inner_split) for inner_split in next_node.splits]
                    else:
                        flat_splits += [split]
                if len(flat_splits) > FLATTENED_SPLITS_MAX:
                    raise RPCError(f"discovery chain {quote(self._request.service)} has too many splits")
                node.splits = flat_splits

    def _drop_unused(self, start: str) -> None:
        reachable_keys: set[str] = set()
        stack = [start]
        while stack:
            node_key = stack.pop()
            if node_key not in reachable_keys:
                reachable_keys.add(node_key)
                stack += self._next_node_keys(self._nodes[node_key])
        self._nodes = {node_key: node for node_key, node in self._nodes.items() if node_key in reachable_keys}


def _merge_split(outer: DiscoverySplit, inner: DiscoverySplit) -> DiscoverySplit:
    """Merge a nested split into its parent. Header changes apply in the order that requests and responses pass them."""
    outer_definition = outer.definition or ServiceSplit()
    inner_definition = inner.definition or ServiceSplit()
    definition = replace(
        inner_definition,
        request_headers=_merge_modifiers(outer_definition.request_headers, inner_definition.request_headers),
        response_headers=_merge_modifiers(inner_definition.response_headers, outer_definition.response_headers),
    )
    weight = normalized_weight(to_float32(to_float32(outer.weight * inner.weight) / 100))
    return replace(inner, definition=definition, weight=weight)


def _merge_modifiers(
    first: HTTPHeaderModifiers | None, second: HTTPHeaderModifiers | None
) -> HTTPHeaderModifiers | None:
    if first is None or second is None:
        return first or second
    return replace(
        first,
        add={**(first.add or {}), **(second.add or {})} or None,
        set={**(first.set or {}), **(second.set or {})} or None,
        remove=tuple(dict.fromkeys((*(first.remove or ()), *(second.remove or ())))) or None,
    )


def proxy_protocol(proxy: ProxyConfigEntry | None) -> str:
    """Return the protocol set in proxy-defaults, or ""."""
    for name, value in ((proxy.config if proxy is not None else None) or {}).items():
        if name.lower() == "protocol" and isinstance(value, str | int | float):
            return "1" if value is True else "0" if value is False else str(value)
    return ""


def _is_default_resolver(entry: ServiceResolverConfigEntry) -> bool:
    return not (
        entry.default_subset
        or entry.subsets
        or entry.redirect is not None
        or entry.failover
        or entry.connect_timeout
        or entry.request_timeout
        or entry.prioritize_by_locality is not None
        or entry.load_balancer is not None
    )


def _is_hash_based(entry: ServiceResolverConfigEntry | None) -> bool:
    return entry is not None and entry.load_balancer is not None and entry.load_balancer.policy in HASH_BASED_POLICIES


def _changes_headers(split: DiscoverySplit) -> bool:
    return split.definition is not None and bool(split.definition.request_headers or split.definition.response_headers)


def _to_graph_node(node: _Node, with_partitions: bool) -> DiscoveryGraphNode:
    routes = tuple(DiscoveryRoute(definition=rule, next_node=node_key) for rule, node_key in node.routes)
    splits = tuple(
        split if with_partitions or _changes_headers(split) else replace(split, definition=None)
        for split in node.splits
    )
    return DiscoveryGraphNode(
        type=node.type,
        name=node.name,
        routes=routes or None,
        splits=splits or None,
        resolver=node.resolver,
        load_balancer=node.balancer.load_balancer if node.balancer is not None else None,
    )


# --- the hash of what was overridden ------------------------------------------------------------------------------


def _customization_hash(request: CompileRequest, customized_fields: set[str]) -> str:
    """Return an eight-digit hash of the overrides that had an effect, or "" if none did.

    As in Consul, this hashes a struct: its name and each pair of field name and value, combined with XOR.
    """
    if not customized_fields:
        return ""
    mode = request.mesh_gateway if "gateway" in customized_fields else ""
    protocol = request.protocol if "protocol" in customized_fields else ""
    timeout = request.connect_timeout if "timeout" in customized_fields else 0
    value = hash_struct(
        "",
        OverrideMeshGateway=hash_value(MeshGatewayConfig(mode=mode)),
        OverrideProtocol=hash_value(protocol),
        OverrideConnectTimeout=hash_value(timeout),
    )
    return f"{value:x}"[:8]
