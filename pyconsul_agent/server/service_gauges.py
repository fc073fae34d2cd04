"""The gauge of healthy and failing instances per service."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import islice

from pyconsul_agent.state.failing_instances import CRITICAL, MAINTENANCE, failing_instances, instance_count
from pyconsul_agent.state.store import Store

GAUGE_NAME = "health.instances"
SERVICES_MAX = 1000
"""The maximum number of services with gauges. Each takes three series, and an agent has at most 4,096 gauges."""
REMOVED_SERVICE_SAMPLES = 90
"""The number of samples (15 minutes) for which a deregistered service is reported as zero, so alerts can fire."""


class ServiceGauges:
    """Counts instances by service. `read` is called once per metrics interval."""

    def __init__(self, store: Callable[[], Store]) -> None:
        self._store = store
        self._catalog_version: tuple[int, int] | None = None
        self._current_names: list[str] = []
        self._samples_left: dict[str, int] = {}
        """How often each deregistered service is still reported, most recently deregistered first."""
        self._gauges: list[tuple[str, float, Mapping[str, str]]] = []

    def read(self) -> list[tuple[str, float, Mapping[str, str]]]:
        """Return three gauges for each service. The instances are counted again only if the catalog has changed."""
        store = self._store()
        version = store.generation, store.changed_nodes.position
        if version != self._catalog_version or self._samples_left:
            self._catalog_version = version
            self._update_names(store)
            self._gauges = list(self._count_instances(store))
        return self._gauges

    def _update_names(self, store: Store) -> None:
        countdowns = dict.fromkeys(self._current_names, REMOVED_SERVICE_SAMPLES) | self._samples_left
        keys = islice(store.tables.services.index_keys("name"), SERVICES_MAX)
        self._current_names = [key.decode("utf-8", "surrogateescape") for key in keys]
        for name in self._current_names:
            countdowns.pop(name, None)
        removed = islice(countdowns.items(), SERVICES_MAX - len(self._current_names))
        self._samples_left = {name: count - 1 for name, count in removed if count > 1}

    def _count_instances(self, store: Store) -> Iterator[tuple[str, float, Mapping[str, str]]]:
        """Yield the gauges. An instance with a warning is healthy, as it is for DNS."""
        state_counts = Counter((instance.service.lower(), instance.state) for instance in failing_instances(store))
        for name in (*self._current_names, *self._samples_left):
            failing_count = state_counts[name, CRITICAL]
            maintenance_count = state_counts[name, MAINTENANCE]
            healthy_count = instance_count(store, name) - failing_count - maintenance_count
            yield GAUGE_NAME, healthy_count, {"service": name, "status": "healthy"}
            yield GAUGE_NAME, failing_count, {"service": name, "status": "failing"}
            yield GAUGE_NAME, maintenance_count, {"service": name, "status": "maintenance"}
