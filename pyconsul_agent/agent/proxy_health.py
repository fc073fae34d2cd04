"""Applies a change in the health of upstreams to a sidecar's resources, without building them all again.

A transparent sidecar has an upstream for every service that it may call, which by default is every service. Checks
affect only the resources of their own upstream, so it is enough to build a snapshot that has just that upstream.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.record import replace
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.wire.xds import ENDPOINTS, Resource
from pyconsul_agent.xds.resources import ProxyResources
from pyconsul_agent.xds.snapshot import InferredUpstream, ProxySnapshot, ResolvedUpstream

Resources = dict[str, dict[str, Resource]]

FIXED_COST = 5
"""The work of building a sidecar without upstreams, as a multiple of the work for one upstream."""


def with_new_health(resources: Resources, old: ProxySnapshot, new: ProxySnapshot) -> Resources | None:
    """Return the resources of the sidecar `new`, given those of `old`.

    Return None if anything but checks has changed, if more than endpoints is affected, or if a full build is faster.
    """
    if len(old.upstreams) != len(new.upstreams) or len(_inferred_upstreams(old)) != len(_inferred_upstreams(new)):
        return None
    full_cost = _build_cost(new)
    old, new = _with_changed_upstreams(old, new), _with_changed_upstreams(new, old)
    if _build_cost(old) + _build_cost(new) >= full_cost or _without_checks(old) != _without_checks(new):
        return None
    before, after = ProxyResources(old), ProxyResources(new)
    old_endpoints, new_endpoints = before.resources.pop(ENDPOINTS), after.resources.pop(ENDPOINTS)
    if (before.resources, before.problems) != (after.resources, after.problems):
        return None
    if not old_endpoints.items() <= resources[ENDPOINTS].items():  # another upstream has a cluster of the same name
        return None
    return resources | {ENDPOINTS: resources[ENDPOINTS] | new_endpoints}


def _build_cost(snapshot: ProxySnapshot) -> int:
    return FIXED_COST + len(snapshot.upstreams) + len(_inferred_upstreams(snapshot))


def _inferred_upstreams(snapshot: ProxySnapshot) -> Sequence[InferredUpstream]:
    return snapshot.transparent.upstreams if snapshot.transparent else ()


def _with_upstreams(
    snapshot: ProxySnapshot, explicit: list[ResolvedUpstream], inferred_upstreams: list[InferredUpstream]
) -> ProxySnapshot:
    transparent = replace(snapshot.transparent, upstreams=inferred_upstreams) if snapshot.transparent else None
    return replace(snapshot, upstreams=explicit, transparent=transparent)


def _with_changed_upstreams(snapshot: ProxySnapshot, other: ProxySnapshot) -> ProxySnapshot:
    """Return a snapshot without the upstreams that are the same in `other`."""
    return _with_upstreams(
        snapshot,
        [
            upstream
            for upstream, other_upstream in zip(snapshot.upstreams, other.upstreams, strict=True)
            if upstream != other_upstream
        ],
        [
            upstream
            for upstream, other_upstream in zip(_inferred_upstreams(snapshot), _inferred_upstreams(other), strict=True)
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
