"""The gauge of healthy and failing instances per service."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from itertools import chain, islice

from pyconsul_agent.state.failing_instances import CRITICAL, MAINTENANCE, failing_instances, instance_count
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.slices import Steps

GAUGE_NAME = "health.instances"
SERVICES_MAX = 1000
"""The maximum number of services with gauges. Each takes three series, and an agent has at most 4,096 gauges."""
REMOVED_SERVICE_SAMPLES = 90
"""The number of samples (15 minutes) for which a deregistered service is reported as zero, so alerts can fire."""

Gauge = tuple[str, float, Mapping[str, str]]
"""A gauge sample: its name, value and labels."""


class ServiceGauges:
    """Counts instances by service. `read` is called once per metrics interval."""

    def __init__(self, store: Callable[[], Store]) -> None:
        self._store = store
        self._services_version: tuple[int, int] | None = None
        self._checks_version = 0
        self._current_names: list[str] = []
        self._samples_left: dict[str, int] = {}
        """How often each deregistered service is still reported, most recently deregistered first."""
        self._instance_counts: dict[str, int] = {}
        self._failing_counts: Counter[tuple[str, str]] = Counter()
        """The number of instances that are not passing, by service and state."""
        self._gauges_by_service: dict[str, tuple[Gauge, ...]] = {}

    def read(self) -> Steps[list[Gauge]]:
        """Return three gauges for each service. If only checks have changed, only their services are counted again."""
        store = self._store()
        services_version = store.generation, store.tables.services.version
        checks_version = store.tables.checks.version
        if services_version != self._services_version or self._samples_left:
            self._update_names(store)
            names = (*self._current_names, *self._samples_left)
            self._instance_counts = {name: instance_count(store, name) for name in names}
            self._failing_counts = yield from _count_failing(store)
            self._gauges_by_service = {name: self._gauges_of(name) for name in names}
        elif checks_version != self._checks_version:
            yield from self._update_health(store)
        self._services_version = services_version
        self._checks_version = checks_version
        return list(chain.from_iterable(self._gauges_by_service.values()))

    def _update_health(self, store: Store) -> Steps[None]:
        previous_counts = self._failing_counts
        self._failing_counts = yield from _count_failing(store)
        for (name, _), _ in previous_counts.items() ^ self._failing_counts.items():
            if name in self._gauges_by_service:
                self._gauges_by_service[name] = self._gauges_of(name)

    def _update_names(self, store: Store) -> None:
        countdowns = dict.fromkeys(self._current_names, REMOVED_SERVICE_SAMPLES) | self._samples_left
        keys = islice(store.tables.services.index_keys("name"), SERVICES_MAX)
        self._current_names = [key.decode("utf-8", "surrogateescape") for key in keys]
        for name in self._current_names:
            countdowns.pop(name, None)
        removed = islice(countdowns.items(), SERVICES_MAX - len(self._current_names))
        self._samples_left = {name: count - 1 for name, count in removed if count > 1}

    def _gauges_of(self, name: str) -> tuple[Gauge, ...]:
        """Return a service's gauges. An instance with a warning is healthy, as it is for DNS."""
        failing_count = self._failing_counts.get((name, CRITICAL), 0)
        maintenance_count = self._failing_counts.get((name, MAINTENANCE), 0)
        healthy_count = self._instance_counts[name] - failing_count - maintenance_count
        return (
            (GAUGE_NAME, healthy_count, {"service": name, "status": "healthy"}),
            (GAUGE_NAME, failing_count, {"service": name, "status": "failing"}),
            (GAUGE_NAME, maintenance_count, {"service": name, "status": "maintenance"}),
        )


def _count_failing(store: Store) -> Steps[Counter[tuple[str, str]]]:
    instances = yield from failing_instances(store)
    return Counter((instance.service.lower(), instance.state) for instance in instances)
