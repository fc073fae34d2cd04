"""Builds all Envoy resources (listeners, routes, clusters, endpoints) of one proxy from its snapshot.

A part that cannot be built is omitted and reported, and the other parts are kept up to date.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.config_kinds import API_GATEWAY, INGRESS_GATEWAY, TERMINATING_GATEWAY
from pyconsul_agent.structs.peering import MESH_GATEWAY_KIND
from pyconsul_agent.structs.unsupported import Unsupported
from pyconsul_agent.wire.xds import (
    CLUSTERS,
    ENDPOINTS,
    FILTERS,
    LISTENERS,
    ROUTES,
    SECRETS,
    Document,
    Resource,
    encode_any,
)
from pyconsul_agent.xds import (
    api_gateway,
    clusters,
    inbound,
    ingress,
    invalid_rules,
    jwt,
    listeners,
    mesh_gateway,
    outbound,
    terminating,
    tls,
    transparent,
)
from pyconsul_agent.xds.settings import HTTP_PROTOCOLS, Settings
from pyconsul_agent.xds.snapshot import Destination, MeshRoutes, ProxySnapshot, ResolvedUpstream, TransparentTargets


class ProxyResources:
    """The Envoy resources of one proxy.

    `resources` is keyed by type and name, and `problems` contains messages to log. `absent` lists a gateway's services
    that have no instances. `file_reload_count` counts the stream's periodic reviews, at which Envoy rereads
    certificate files.
    """

    def __init__(self, snapshot: ProxySnapshot, file_reload_count: int = 0) -> None:
        self._file_reload_count = file_reload_count
        self.resources: dict[str, dict[str, Resource]] = {
            kind: {} for kind in (CLUSTERS, ENDPOINTS, LISTENERS, FILTERS, ROUTES, SECRETS)
        }
        self.problems = list(snapshot.problems)
        self.absent: set[str] = set()
        self._snapshot = snapshot
        for extension in snapshot.service.proxy.envoy_extensions or ():
            effect = "it is required, so all traffic is denied" if extension.required else "the extension is ignored"
            self.problems.append(f"{Unsupported.EXTENSION.refusal(extension.name)}: {effect}")
        if any(extension.required for extension in snapshot.service.proxy.envoy_extensions or ()):
            deny_all_destinations = [_deny_all(destination) for destination in snapshot.destinations]
            strict_service = replace(snapshot.service, proxy=replace(snapshot.service.proxy, mutual_tls_mode=""))
            self._snapshot = replace(
                snapshot,
                service=strict_service,
                transparent=None,
                destinations=deny_all_destinations,
                upstreams=(),
                mesh_routes=MeshRoutes(),
            )
        kinds = {
            MESH_GATEWAY_KIND: self._add_mesh_gateway,
            API_GATEWAY: self._add_api_gateway,
            INGRESS_GATEWAY: self._add_ingress,
            TERMINATING_GATEWAY: self._add_terminating,
        }
        for secret in tls.secrets(self._snapshot):
            self._add(SECRETS, secret)
        with self._collect_problems(snapshot.service.kind):
            kinds.get(snapshot.service.kind, self._add_sidecar)()
        for destination in self._snapshot.destinations:
            self._add_jwt_filter(destination)
            for problem in invalid_rules.intention_problems(destination.all_intentions):
                self.problems.append(f"intentions of {destination.name}: {problem}")
        self.problems = list(dict.fromkeys(self.problems))

    def _add_jwt_filter(self, destination: Destination) -> None:
        verifiers, problems = inbound.jwt_verifiers(destination)
        self.problems += [f"service {destination.name}: {problem}" for problem in problems]
        for verifier in verifiers.values():
            if verifier.cluster is not None:
                self._add(CLUSTERS, verifier.cluster)
        # If Envoy rejects the new keys, it must not keep the old ones.
        name = jwt.resource_name(destination.name)
        self._add(FILTERS, jwt.http_filter(name, verifiers), _build_resource(FILTERS, jwt.http_filter(name, {})))

    def _add_sidecar(self) -> None:
        snapshot = self._snapshot
        proxy = self._snapshot.service.proxy
        (destination,) = snapshot.destinations
        with self._collect_problems("public listener"):
            local = inbound.local_cluster(proxy)
            self._add(CLUSTERS, local)
            if destination.protocol in HTTP_PROTOCOLS:
                self._add_with_fallback(
                    ROUTES, partial(inbound.public_routes, snapshot, cluster=local["name"]), destination
                )
            self._add_with_fallback(
                LISTENERS, partial(inbound.public_listener, snapshot, cluster=local["name"]), destination
            )
            if transparent.is_permissive(snapshot.service):
                self._make_permissive(destination, local["name"])
        for path in (*(proxy.expose.paths or ()), *snapshot.exposed_checks):
            with self._collect_problems(f"exposed path {path.path}"):
                cluster, listener = inbound.exposed_path_resources(snapshot, path)
                self._add(CLUSTERS, cluster)
                self._add(LISTENERS, listener)
        # Do this first, so that an explicit upstream's settings win for a shared cluster.
        if snapshot.transparent is not None:
            with self._collect_problems("outbound listener"):
                self._add_transparent(snapshot.transparent)
        for upstream in snapshot.upstreams:
            with self._collect_problems(f"upstream {outbound.upstream_id(upstream.upstream)}"):
                self._add_upstream(upstream)

    def _make_permissive(self, destination: Destination, cluster: str) -> None:
        """Replace the public listener with its permissive form. Its fallback still denies all traffic."""
        with self._collect_problems("permissive mutual TLS"):
            strict_listener = inbound.public_listener(self._snapshot, destination, cluster)
            permissive_listener = transparent.with_plaintext_chain(self._snapshot.service, strict_listener, cluster)
            self._add(LISTENERS, permissive_listener, self.resources[LISTENERS][strict_listener["name"]].fallback)

    def _add_transparent(self, targets: TransparentTargets) -> None:
        snapshot = self._snapshot
        forwards = []
        for upstream in targets.upstreams:
            with self._collect_problems(f"upstream {outbound.upstream_id(upstream.resolved.upstream)}"):
                if (forward := self._add_upstream(upstream.resolved)) is not None:
                    forwards.append((upstream, forward))
        builder = transparent.OutboundListener(snapshot, self._add, self.problems.append)
        builder.add_upstreams(forwards)
        builder.add_direct()
        for egress in targets.egresses:
            with self._collect_problems(f"destination {egress.name}"):
                builder.add_egress(egress)
        listener = builder.finish(passes_through=targets.passes_through)
        # All upstreams share this listener. While some are being looked up, Envoy keeps the one that it has.
        if listener is not None and snapshot.is_complete:
            self._add(LISTENERS, listener)

    def _add_upstream(self, resolved_upstream: ResolvedUpstream) -> Document | None:
        """Add an upstream's resources.

        For an upstream without a listener, return its filter for the outbound listener.
        """
        upstream = resolved_upstream.upstream
        settings = Settings(resolved_upstream.upstream.config)
        cluster = settings.resource("envoy_cluster_json", CLUSTERS)
        listener = settings.resource("envoy_listener_json", LISTENERS)
        if (cluster or listener) and not clusters.is_default_chain(resolved_upstream.chain):
            text = (
                "envoy_cluster_json and envoy_listener_json are ignored "
                "because the service has a router, splitter or resolver"
            )
            self.problems.append(f"upstream {outbound.upstream_id(upstream)}: {text}")
            cluster = listener = None
        if cluster is not None:
            resolved_upstream = replace(
                resolved_upstream, chain=clusters.with_cluster_name(resolved_upstream.chain, cluster["name"])
            )
        if listener is None and not upstream.centrally_configured:
            listener = outbound.listener(self._snapshot, upstream, resolved_upstream.chain)
        self._add_clusters(resolved_upstream, cluster)
        if resolved_upstream.chain.protocol in HTTP_PROTOCOLS:
            self._add(ROUTES, outbound.routes(upstream, resolved_upstream.chain))
        if listener is None:
            return outbound.network_filter(self._snapshot, upstream, resolved_upstream.chain)
        self._add(LISTENERS, listener)
        return None

    def _add_clusters(self, resolved_upstream: ResolvedUpstream, custom: Document | None = None) -> None:
        """Add an upstream's clusters. A custom cluster still uses the mesh's TLS settings."""
        self.problems += invalid_rules.router_problems(resolved_upstream.chain)
        for node in (resolved_upstream.chain.nodes or {}).values():
            if node.resolver is not None:
                for kind, document in clusters.resolver_resources(
                    self._snapshot, resolved_upstream, node, self.problems.append
                ):
                    if custom is not None and kind == CLUSTERS:
                        self._add(kind, {**custom, "transport_socket": document["transport_socket"]})
                    else:
                        self._add(kind, document)

    def _add_mesh_gateway(self) -> None:
        snapshot = self._snapshot
        assert snapshot.mesh_routes is not None
        gateway = mesh_gateway.MeshGateway(snapshot, self.problems.append)
        for kind, document in gateway.parts():
            self._add(kind, document)
        for export in snapshot.mesh_routes.exports:
            with self._collect_problems(f"exported service {export.resolved.chain.service_name}"):
                self.problems += invalid_rules.router_problems(export.resolved.chain)
                for kind, document in gateway.export(export):
                    self._add(kind, document)
        for bind_address in listeners.gateway_addresses(snapshot.service):
            with self._collect_problems(f"listener {bind_address[0]}"):
                self._add(LISTENERS, gateway.listener(bind_address))

    def _add_ingress(self) -> None:
        snapshot = self._snapshot
        for listener in (snapshot.ingress.listeners if snapshot.ingress else None) or ():
            upstreams = [
                upstream for upstream in snapshot.upstreams if upstream.upstream.local_bind_port == listener.port
            ]
            if not upstreams:
                continue
            with self._collect_problems(f"listener on port {listener.port}"):
                envoy_listeners, tables = ingress.listener_and_routes(snapshot, listener, upstreams)
                for upstream in upstreams:
                    self._add_clusters(upstream)
                    if not any(upstream.instances.values()):
                        self.absent.add(upstream.upstream.destination_name)
                for kind, documents in ((ROUTES, tables), (LISTENERS, envoy_listeners)):
                    for document in documents:
                        self._add(kind, document)

    def _add_api_gateway(self) -> None:
        snapshot = self._snapshot
        assert snapshot.api_gateway is not None
        for upstream in snapshot.upstreams:
            with self._collect_problems(f"service {upstream.upstream.destination_name}"):
                self._add_clusters(upstream)
            if not any(upstream.instances.values()):
                self.absent.add(upstream.upstream.destination_name)
        for port in api_gateway.group_by_port(snapshot.api_gateway):
            with self._collect_problems(f"listener on port {port.number}"):
                if port.protocol in HTTP_PROTOCOLS:
                    self._add(ROUTES, api_gateway.route_table(snapshot, port, self.problems.append))
                envoy_listeners, secrets = api_gateway.listeners_and_secrets(snapshot, port, self._file_reload_count)
                for secret in secrets:
                    self._add(SECRETS, secret)
                for listener in envoy_listeners:
                    self._add(LISTENERS, listener)

    def _add_terminating(self) -> None:
        snapshot = self._snapshot
        chains = []
        deny_chains = []
        for destination in snapshot.destinations:
            assert destination.external is not None
            if not destination.external.instances[""] and not destination.external.configured.addresses:
                self.absent.add(destination.name)
            for target in terminating.gateway_targets(snapshot, destination, self.problems.append):
                with self._collect_problems(f"service {destination.name}"):
                    self._add_external_service(destination, target)
                    chains.append(terminating.filter_chain(snapshot, destination, target))
                    deny_chains.append(terminating.filter_chain(snapshot, _deny_all(destination), target))
        for bind_address in listeners.gateway_addresses(snapshot.service):
            with self._collect_problems(f"listener {bind_address[0]}"):
                fallback = _build_resource(LISTENERS, terminating.listener(snapshot, bind_address, deny_chains))
                self._add(LISTENERS, terminating.listener(snapshot, bind_address, chains), fallback)

    def _add_external_service(self, destination: Destination, target: terminating.GatewayTarget) -> None:
        cluster, endpoints = terminating.cluster_and_endpoints(
            self._snapshot, destination, target, self.problems.append
        )
        self._add(CLUSTERS, cluster)
        if endpoints is not None:
            self._add(ENDPOINTS, endpoints)
        if destination.protocol in HTTP_PROTOCOLS:
            self._add_with_fallback(ROUTES, partial(terminating.routes, self._snapshot, target=target), destination)

    def _add_with_fallback(self, kind: str, build: Callable[[Destination], Document], destination: Destination) -> None:
        """Add a resource with a deny-all fallback.

        If Envoy rejects an update, it would otherwise keep the old intentions.
        """
        self._add(kind, build(destination), _build_resource(kind, build(_deny_all(destination))))

    def _add(self, kind: str, document: Document, fallback: Resource | None = None) -> None:
        if kind == ROUTES and self._snapshot.mesh.validate_clusters:
            # Not in the fallback: if Envoy rejected that too, the old routes would stay, with the old intentions.
            document = {**document, "validate_clusters": True}
        name = document["cluster_name" if kind == ENDPOINTS else "name"]
        self.resources[kind][name] = _build_resource(kind, document, fallback)

    @contextmanager
    def _collect_problems(self, name: str) -> Iterator[None]:
        try:
            yield
        except ValueError as error:
            self.problems.append(f"{name}: {error}")


def _deny_all(destination: Destination) -> Destination:
    return replace(destination, intentions=(), default_allow=False, peers=None)


def _build_resource(kind: str, document: Document, fallback: Resource | None = None) -> Resource:
    body = encode_any(kind, document)
    access_rules = []
    if kind == LISTENERS:
        access_rules = inbound.intention_filters(document) + transparent.plaintext_chains(document)
    rules = hashlib.sha256(repr(access_rules).encode()).hexdigest() if access_rules else ""
    reads_files = kind == SECRETS and "filename" in document.get("tls_certificate", {}).get("certificate_chain", {})
    return Resource(hashlib.sha256(body).hexdigest(), body, fallback, rules, is_sent_alone=reads_files)
