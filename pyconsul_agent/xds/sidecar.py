"""Every resource of a sidecar. A part that cannot be built is left out and named; the others stay up to date."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from pyconsul_agent.structs.central_config import TRANSPARENT
from pyconsul_agent.wire.xds import CLUSTERS, ENDPOINTS, LISTENERS, ROUTES, Document, Resource, packed
from pyconsul_agent.xds import clusters, inbound, outbound
from pyconsul_agent.xds.settings import HTTP
from pyconsul_agent.xds.snapshot import ProxySnapshot, ResolvedUpstream


class SidecarResources:
    """`resources` by type and name, and the `problems` for the log."""

    def __init__(self, snapshot: ProxySnapshot) -> None:
        self.resources: dict[str, dict[str, Resource]] = {CLUSTERS: {}, ENDPOINTS: {}, LISTENERS: {}, ROUTES: {}}
        self.problems = list(snapshot.problems)
        proxy = snapshot.service.proxy
        with self._part("public listener"):
            self._add(CLUSTERS, inbound.local_cluster(proxy))
            # Envoy keeps an old resource when it rejects the new one, and so the old intentions.
            closed = replace(snapshot, intentions=(), default_allow=False)
            if inbound.speaks_http(proxy):
                self._add(ROUTES, inbound.public_routes(snapshot), _resource(ROUTES, inbound.public_routes(closed)))
            self._add(
                LISTENERS, inbound.public_listener(snapshot), _resource(LISTENERS, inbound.public_listener(closed))
            )
        for path in proxy.expose.paths or ():
            with self._part(f"exposed path {path.path}"):
                cluster, listener = inbound.exposed(snapshot.service, path)
                self._add(CLUSTERS, cluster)
                self._add(LISTENERS, listener)
        for resolved in snapshot.upstreams:
            with self._part(f"upstream {outbound.upstream_id(resolved.upstream)}"):
                self._add_upstream(snapshot, resolved)
        for name, is_set in (("expose.checks", proxy.expose.checks), ("transparent mode", proxy.mode == TRANSPARENT)):
            if is_set:
                self.problems.append(f"{name} is not supported by this agent")

    def _add_upstream(self, snapshot: ProxySnapshot, resolved: ResolvedUpstream) -> None:
        upstream, chain = resolved.upstream, resolved.chain
        listener = outbound.listener(upstream, chain)
        for node in (chain.nodes or {}).values():
            if node.resolver is not None:
                self._add(CLUSTERS, clusters.cluster(snapshot, resolved, node))
                self._add(ENDPOINTS, clusters.endpoints(resolved, node, snapshot.datacenter, self.problems.append))
        if chain.protocol in HTTP:
            self._add(ROUTES, outbound.routes(upstream, chain))
        self._add(LISTENERS, listener)

    def _add(self, kind: str, document: Document, fallback: Resource | None = None) -> None:
        name = document["cluster_name" if kind == ENDPOINTS else "name"]
        self.resources[kind][name] = _resource(kind, document, fallback)

    @contextmanager
    def _part(self, name: str) -> Iterator[None]:
        try:
            yield
        except ValueError as error:
            self.problems.append(f"{name}: {error}")


def _resource(kind: str, document: Document, fallback: Resource | None = None) -> Resource:
    body = packed(kind, document)
    return Resource(hashlib.sha256(body).hexdigest(), body, fallback)
