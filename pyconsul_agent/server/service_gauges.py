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
        self._reads = 0
        self._last_seen: dict[str, int] = {}

    def read(self) -> Iterator[tuple[str, float, Mapping[str, str]]]:
        """Yield three gauges for each service. An instance with a warning is healthy, as it is for DNS."""
        store = self._store()
        self._reads += 1
        for key in islice(store.tables.services.index_keys("name"), SERVICES_MAX):
            self._last_seen[key.decode("utf-8", "surrogateescape")] = self._reads
        recent_services = [
            name for name, read in self._last_seen.items() if self._reads - read < REMOVED_SERVICE_SAMPLES
        ]
        recent_services.sort(key=lambda name: -self._last_seen[name])
        self._last_seen = {name: self._last_seen[name] for name in recent_services[:SERVICES_MAX]}
        state_counts = Counter((instance.service.lower(), instance.state) for instance in failing_instances(store))
        for name in self._last_seen:
            failing_count, maintenance_count = state_counts[name, CRITICAL], state_counts[name, MAINTENANCE]
            yield (
                GAUGE_NAME,
                instance_count(store, name) - failing_count - maintenance_count,
                {"service": name, "status": "healthy"},
            )
            yield GAUGE_NAME, failing_count, {"service": name, "status": "failing"}
            yield GAUGE_NAME, maintenance_count, {"service": name, "status": "maintenance"}
