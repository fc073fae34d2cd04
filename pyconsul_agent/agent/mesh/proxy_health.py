"""Applies a change in the health of upstreams to a sidecar's resources, without building them all again.

A transparent sidecar has an upstream for every service that it may call, which by default is every service. Checks
affect only the resources of their own upstream, so it is enough to build a snapshot that has just that upstream.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.wire.xds import ENDPOINTS, Resource
from pyconsul_agent.xds.resources import ProxyResources
from pyconsul_agent.xds.snapshot import InferredUpstream, ProxySnapshot, ResolvedUpstream

Resources = dict[str, dict[str, Resource]]

FIXED_COST = 5
"""The work of building a sidecar without upstreams, as a multiple of the work for one upstream."""


def with_new_health(resources: Resources, old_snapshot: ProxySnapshot, new_snapshot: ProxySnapshot) -> Resources | None:
    """Return the resources of the sidecar `new_snapshot`, given those of `old_snapshot`.

    Return None if anything but checks has changed, if more than endpoints is affected, or if a full build is faster.
    """
    if len(old_snapshot.upstreams) != len(new_snapshot.upstreams) or len(_inferred_upstreams(old_snapshot)) != len(
        _inferred_upstreams(new_snapshot)
    ):
        return None
    full_cost = _build_cost(new_snapshot)
    reduced_old_snapshot = _with_changed_upstreams(old_snapshot, new_snapshot)
    new_snapshot = _with_changed_upstreams(new_snapshot, old_snapshot)
    old_snapshot = reduced_old_snapshot
    if _build_cost(old_snapshot) + _build_cost(new_snapshot) >= full_cost or _without_checks(
        old_snapshot
    ) != _without_checks(new_snapshot):
        return None
    old_resources = ProxyResources(old_snapshot)
    new_resources = ProxyResources(new_snapshot)
    old_endpoints = old_resources.resources.pop(ENDPOINTS)
    new_endpoints = new_resources.resources.pop(ENDPOINTS)
    if (old_resources.resources, old_resources.problems) != (new_resources.resources, new_resources.problems):
        return None
    if not old_endpoints.items() <= resources[ENDPOINTS].items():  # another upstream has a cluster of the same name
        return None
    return resources | {ENDPOINTS: resources[ENDPOINTS] | new_endpoints}


def _build_cost(snapshot: ProxySnapshot) -> int:
    return FIXED_COST + len(snapshot.upstreams) + len(_inferred_upstreams(snapshot))


def _inferred_upstreams(snapshot: ProxySnapshot) -> Sequence[InferredUpstream]:
    return snapshot.transparent.upstreams if snapshot.transparent else ()


def _with_upstreams(
    snapshot: ProxySnapshot, explicit_upstreams: list[ResolvedUpstream], inferred_upstreams: list[InferredUpstream]
) -> ProxySnapshot:
    transparent_targets = replace(snapshot.transparent, upstreams=inferred_upstreams) if snapshot.transparent else None
    return replace(snapshot, upstreams=explicit_upstreams, transparent=transparent_targets)


def _with_changed_upstreams(snapshot: ProxySnapshot, other_snapshot: ProxySnapshot) -> ProxySnapshot:
    """Return a snapshot without the upstreams that are the same in `other_snapshot`."""
    return _with_upstreams(
        snapshot,
        [
            upstream
            for upstream, other_upstream in zip(snapshot.upstreams, other_snapshot.upstreams, strict=True)
            if upstream != other_upstream
        ],
        [
            upstream
            for upstream, other_upstream in zip(
                _inferred_upstreams(snapshot), _inferred_upstreams(other_snapshot), strict=True
            )
            if upstream != other_upstream
        ],
    )


def _without_checks(snapshot: ProxySnapshot) -> ProxySnapshot:
    def rows(instances: Sequence[CheckServiceNode]) -> list[CheckServiceNode]:
        return [replace(instance, checks=None) for instance in instances]

    def upstream(resolved: ResolvedUpstream) -> ResolvedUpstream:
        return replace(
            resolved, instances={target: rows(instances) for target, instances in resolved.instances.items()}
        )

    return _with_upstreams(
        snapshot,
        [upstream(resolved) for resolved in snapshot.upstreams],
        [
            InferredUpstream(upstream(inferred_upstream.resolved), rows(inferred_upstream.instances))
            for inferred_upstream in _inferred_upstreams(snapshot)
        ],
    )
