"""Incremental xDS for one stream: what Envoy has, what it should have, and which responses are due.

Each type has at most one response in flight. Clusters, endpoints and secrets go before the listeners and routes that
use them, filters go before the routes that need their results, and clusters are removed last. A rejected response is
sent again resource by resource, so that one bad resource does not block the others. A listener is removed when Envoy
rejects every form of it that has the current intentions.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import MutableRecord, field
from pyconsul_agent.wire.xds import (
    CLUSTERS,
    ENDPOINTS,
    FILTERS,
    LISTENERS,
    ROUTES,
    SECRETS,
    DeltaRequest,
    DeltaResponse,
    Resource,
)

NAME_CHARACTERS_MAX = 1024 * 1024
"""The maximum combined length of the subscribed names of each resource type."""
UNKNOWN_VERSION = ""
"""The placeholder version for a resource whose state in Envoy is unknown."""

Resources = Mapping[str, Mapping[str, Resource]]
"""Resources, keyed by type and then by name."""


class _Subscription(MutableRecord):
    """Envoy's subscription to one resource type.

    `names` is None for a wildcard subscription. `versions` contains the versions last sent, and `suspects` the
    resources that were in a rejected response. `rules` contains the intention digests of the listeners that Envoy
    accepted. `errors` contains Envoy's error for each rejected version.
    """

    names: set[str] | None
    versions: dict[str, str]
    is_answered: bool = False
    unacknowledged: DeltaResponse | None = None
    suspects: set[str] = field(default_factory=set)
    rejected: set[str] = field(default_factory=set)
    rules: dict[str, str] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)


class Delta:
    """The delta xDS state of one stream.

    Call `receive` and `set_resources`, then send the responses that `take_responses` returns.
    """

    def __init__(self) -> None:
        self._subscriptions: dict[str, _Subscription] = {}
        self._wanted_resources: Resources | None = None
        self._is_complete = False
        self._nonce = 0

    def set_resources(self, resources: Resources, *, is_complete: bool) -> None:
        """Set the resources that Envoy should have. Nothing is removed while some are still being looked up."""
        self._wanted_resources = resources
        self._is_complete = is_complete
        for kind, subscription in self._subscriptions.items():
            if subscription.errors:
                versions = {resource.version for resource in resources.get(kind, {}).values()}
                subscription.errors = {key: text for key, text in subscription.errors.items() if key in versions}

    def rejections(self) -> dict[str, str]:
        """Return Envoy's error for each resource that it rejects in its current form, even if it took the fallback."""
        return {
            name: subscription.errors[resource.version]
            for kind, subscription in self._subscriptions.items()
            if self._wanted_resources is not None and subscription.errors
            for name, resource in self._wanted_resources.get(kind, {}).items()
            if resource.version in subscription.errors and (subscription.names is None or name in subscription.names)
        }

    def retry(self) -> None:
        """Offer rejected resources again, since a port that was in use may be free by now."""
        for subscription in self._subscriptions.values():
            subscription.rejected.clear()

    def acked_or_nacked_names(self, request: DeltaRequest) -> list[str]:
        """Return the names of the resources that a request accepts or rejects. Call this before `receive`."""
        subscription = self._subscriptions.get(request.type_url)
        in_flight = subscription.unacknowledged if subscription else None
        return list(in_flight.resources) if in_flight is not None and in_flight.nonce == request.nonce else []

    def receive(self, request: DeltaRequest) -> None:
        """Process a request from Envoy. Unsupported resource types get no response. Raises DecodeError."""
        kind = request.type_url
        if kind not in (CLUSTERS, ENDPOINTS, LISTENERS, FILTERS, ROUTES, SECRETS):
            return
        if kind not in self._subscriptions:
            initial_versions = dict.fromkeys(request.initial_versions or (), UNKNOWN_VERSION)
            self._subscriptions[kind] = _Subscription(
                None if kind in (CLUSTERS, LISTENERS) else set(), initial_versions
            )
        subscription = self._subscriptions[kind]
        in_flight = subscription.unacknowledged
        if in_flight is not None and in_flight.nonce == request.nonce:
            subscription.unacknowledged = None
            if request.error is None:
                subscription.suspects -= in_flight.resources.keys()
                for resource in in_flight.resources.values():
                    subscription.errors.pop(resource.version, None)
                if kind == LISTENERS:
                    subscription.rules |= {name: resource.rules for name, resource in in_flight.resources.items()}
            else:
                subscription.suspects |= in_flight.resources.keys()
                subscription.versions |= dict.fromkeys(in_flight.resources, UNKNOWN_VERSION)
                if len(in_flight.resources) == 1:
                    (sole_resource,) = in_flight.resources.values()
                    subscription.rejected.add(sole_resource.version)
                    subscription.errors[sole_resource.version] = request.error
        if subscription.names is not None:
            subscription.names = subscription.names.difference(request.unsubscribe).union(request.subscribe)
            for name in (*request.subscribe, *request.unsubscribe):
                subscription.versions.pop(name, None)
            if sum(map(len, subscription.names)) > NAME_CHARACTERS_MAX:
                raise DecodeError("too many subscribed resources")

    def take_responses(self) -> list[DeltaResponse]:
        """Return the responses that are ready to send, in order."""
        responses = self._respond(CLUSTERS) + self._respond(ENDPOINTS) + self._respond(SECRETS)
        if self._is_idle(CLUSTERS, ENDPOINTS, SECRETS):
            responses += self._respond(LISTENERS, removing=True) + self._respond(FILTERS) + self._respond(ROUTES)
        if LISTENERS in self._subscriptions and self._is_idle(*self._subscriptions):
            # A rejected resource stays active in its old form, which may need the old clusters.
            is_current = not any(self._has_suspects(kind) for kind in (LISTENERS, ROUTES))
            responses += self._respond(CLUSTERS, removing=is_current)
        return responses

    def _is_idle(self, *kinds: str) -> bool:
        return all(
            subscription.unacknowledged is None for kind, subscription in self._subscriptions.items() if kind in kinds
        )

    def _has_suspects(self, kind: str) -> bool:
        return kind in self._subscriptions and bool(self._subscriptions[kind].suspects)

    def _respond(self, kind: str, *, removing: bool = False) -> list[DeltaResponse]:
        subscription = self._subscriptions.get(kind)
        if self._wanted_resources is None or subscription is None or subscription.unacknowledged is not None:
            return []
        desired_resources = self._wanted_resources.get(kind, {})
        subscription.suspects &= desired_resources.keys()
        updates = _resources_to_send(subscription, desired_resources)
        removed_names = []
        if removing and self._is_complete:
            removed_names = sorted(subscription.versions.keys() - desired_resources.keys())
        if not updates:  # send the removal alone, so that no other resource can get it rejected
            removed_names += _with_outdated_intentions(subscription, desired_resources)
        if not updates and not removed_names and (subscription.is_answered or subscription.names is not None):
            return []
        for name in removed_names:
            del subscription.versions[name]
            subscription.rules.pop(name, None)
        subscription.versions |= {name: resource.version for name, resource in updates.items()}
        self._resend_dependents(kind, updates)
        self._nonce += 1
        subscription.is_answered = True
        subscription.unacknowledged = DeltaResponse(kind, f"{self._nonce:08x}", updates, tuple(removed_names))
        return [subscription.unacknowledged]

    def _resend_dependents(self, kind: str, changed_resources: Mapping[str, Resource]) -> None:
        """Mark dependents for resending: an updated cluster waits for its endpoints again, and a listener for its
        routes.
        """
        if kind == CLUSTERS and ENDPOINTS in self._subscriptions:
            for name in changed_resources:
                self._subscriptions[ENDPOINTS].versions.pop(name, None)
        elif kind == LISTENERS and changed_resources and ROUTES in self._subscriptions:
            self._subscriptions[ROUTES].versions.clear()


def _resources_to_send(subscription: _Subscription, desired_resources: Mapping[str, Resource]) -> dict[str, Resource]:
    """Return the resources to send next: one that was in a rejected response or is sent alone, or else all changes."""
    updates = {}
    for name, candidate in desired_resources.items():
        resource = (candidate.fallback or candidate) if candidate.version in subscription.rejected else candidate
        if resource.version in subscription.rejected or resource.version == subscription.versions.get(name):
            continue
        if subscription.names is None or name in subscription.names:
            if name in subscription.suspects or resource.is_sent_alone:
                return {name: resource}
            updates[name] = resource
    return updates


def _with_outdated_intentions(subscription: _Subscription, desired_resources: Mapping[str, Resource]) -> list[str]:
    """Return the resources whose latest intentions Envoy rejected, so that it may still enforce outdated ones."""
    return [
        name
        for name in sorted(subscription.suspects & subscription.versions.keys())
        if (resource := desired_resources[name]).rules != subscription.rules.get(name, "")
        and {resource.version, (resource.fallback or resource).version} <= subscription.rejected
    ]
