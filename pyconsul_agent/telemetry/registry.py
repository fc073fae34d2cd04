"""Stores metrics like Consul's in-memory sink: gauges, counters and samples over intervals of 10 seconds.

Hot paths hold a `Series` (`registry.counter(...)`, `registry.samples(...)`) and call its `add`, which only buffers the
value. Other code can record by name (`count`, `sample`, `gauge`).

`display()` is the body of `/v1/agent/metrics`: the last complete interval. `prometheus()` is the text form, over the
agent's whole lifetime, with quantiles of the last ten seconds. Only gauges expire after the retention time: Prometheus
interprets a decreasing counter as a restart. Samples are kept for quantiles only when there is a retention time. Time
is read only through injected functions, and the number of series is bounded by `SERIES_MAX`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from operator import mul
from typing import Any, Protocol

from pyconsul_agent.primitives.record import MutableRecord, Record, field
from pyconsul_agent.telemetry.quantiles import QUANTILES, SLICE_S, SampleWindow, SliceClock
lazy from pyconsul_agent.telemetry import prometheus as text_format

INTERVAL_S = 10
INTERVALS_KEPT = 6
SERIES_MAX = 4096
"""The maximum number of distinct (name, labels) of one kind per interval. Further ones are dropped and counted."""

BUFFERED_VALUES_MAX = 64
"""The number of values aggregated in one batch. Aggregating each value at once would slow every write."""

Labels = tuple[tuple[str, str], ...]
Key = tuple[str, Labels]


class Aggregate(MutableRecord):
    """Running totals from which the mean and standard deviation can be computed."""

    count: int = 0
    total: float = 0.0
    squares: float = 0.0
    lowest: float = 0.0
    highest: float = 0.0

    def add(self, values: Sequence[float]) -> None:
        """Add a non-empty sequence of values."""
        lowest, highest = min(values), max(values)
        if self.count:
            lowest = min(lowest, self.lowest)
            highest = max(highest, self.highest)
        self.lowest, self.highest = lowest, highest
        self.count += len(values)
        self.total = sum(values, self.total)
        self.squares = sum(map(mul, values, values, strict=True), self.squares)

    @property
    def mean(self) -> float:
        """The arithmetic mean, or 0 if there are no values."""
        return self.total / self.count if self.count else 0.0

    @property
    def deviation(self) -> float:
        """The sample standard deviation, or 0 if there are fewer than two values."""
        if self.count < 2:
            return 0.0
        variance = (self.count * self.squares - self.total**2) / (self.count * (self.count - 1))
        return math.sqrt(max(variance, 0.0))


class Interval(MutableRecord):
    """The metrics recorded during one interval. `start` is the wall-clock time in whole seconds."""

    start: int
    gauges: dict[Key, float] = field(default_factory=dict)
    counters: dict[Key, Aggregate] = field(default_factory=dict)
    samples: dict[Key, Aggregate] = field(default_factory=dict)


class Emit(Protocol):
    """A callback that receives each value as it is measured, for external sinks. It must be fast and never raise."""

    def __call__(self, kind: str, key: Key, value: float) -> None: ...


class Series:
    """One counter or sample series, with totals for the current interval and its lifetime. `add` is for hot paths."""

    __slots__ = ("_buffered_values", "_current", "_emit", "key", "kind", "lifetime_count", "lifetime_total", "recent")

    def __init__(self, kind: str, key: Key, emit: Emit | None, recent: SampleWindow | None = None) -> None:
        self.kind = kind
        self.key = key
        self._current = Aggregate()
        self._buffered_values: list[float] = []
        self.lifetime_count = 0
        self.lifetime_total = 0.0
        self.recent = recent
        self._emit = emit

    def add(self, value: float = 1.0) -> None:
        """Add to the counter, or record a sample. Durations are in milliseconds."""
        self._buffered_values.append(value)
        if len(self._buffered_values) >= BUFFERED_VALUES_MAX:
            self._flush_buffer()
        if self.recent is not None:
            self.recent.add(value)
        if self._emit is not None:
            self._emit(self.kind, self.key, value)

    def _flush_buffer(self) -> None:
        values, self._buffered_values = self._buffered_values, []
        self._current.add(values)

    @property
    def current(self) -> Aggregate:
        """The aggregate of the values since the last `take`."""
        if self._buffered_values:
            self._flush_buffer()
        return self._current

    def add_ones(self, count: int) -> None:
        """Increment the counter `count` times (at least once), and emit the increments as one sum."""
        if count == 1:
            self.add()
            return
        current = self._current
        current.add((1.0,))
        extra_count = count - 1
        current.count += extra_count
        current.total += extra_count
        current.squares += extra_count
        if self._emit is not None:
            self._emit(self.kind, self.key, float(count))

    def add_zeros(self, count: int) -> None:
        """Add `count` samples of 0. They are not emitted, because handling them individually is too expensive."""
        if count > 0:
            self._current.add((0.0,))
            self._current.count += count - 1
            if self.recent is not None:
                self.recent.add_zeros(count)

    def take(self) -> Aggregate | None:
        """Return and reset the current aggregate, adding it to the lifetime totals. Return None if it is empty."""
        aggregate = self.current
        if not aggregate.count:
            return None
        self._current = Aggregate()
        self.lifetime_count += aggregate.count
        self.lifetime_total += aggregate.total
        return aggregate


class DeclaredMetric(Record):
    """A metric that is exposed to Prometheus from startup. `kind` is gauge, counter or summary."""

    name: str
    kind: str
    help: str
    has_default: bool = True
    """Whether the metric is exposed before it has a value. False where reporting 0 would be misleading."""


class Registry:
    """The store of all metrics. Names are given without the prefix, such as `raft.apply`."""

    def __init__(
        self,
        *,
        wall_ns: Callable[[], int],
        prefix: str = "consul",
        hostname: str = "",
        prefix_filter: Sequence[str] = (),
        filter_default: bool = True,
        retention_s: float = 0.0,
        declared: Sequence[DeclaredMetric] = (),
        emit: Emit | None = None,
    ) -> None:
        self.dropped = 0
        self.retention_s = retention_s
        self._wall_ns = wall_ns
        self._prefix = prefix
        self._hostname = hostname
        self._declared = declared
        self._emit = emit
        self._intervals: deque[Interval] = deque(maxlen=INTERVALS_KEPT)
        self._series: dict[str, dict[Key, Series]] = {"c": {}, "ms": {}}
        self._gauges: dict[Key, tuple[float, int]] = {}
        self._sampled_gauges: dict[Key, float] = {}
        """The gauges that the last `replace_gauges` set."""
        self._sampled_prefixes: list[tuple[str, list[str]]] | None = None
        """Their Prometheus lines without the values, from the first scrape since their keys last changed."""
        self._slice_clock = SliceClock()
        self._null_series = Series("c", ("", ()), None)
        """A series that discards the values of filtered or excess series."""
        self._filter_default = filter_default
        self.set_filter(prefix_filter)
        self._current_interval()

    def set_filter(self, prefix_filter: Sequence[str]) -> None:
        """Replace the `+prefix` and `-prefix` filter rules on reload. The longest matching prefix wins.

        Existing references to a `Series` are not affected. Lookups by name use the new rules immediately.
        """
        self._rules = sorted(((rule[1:], rule[:1] != "-") for rule in prefix_filter), key=lambda r: -len(r[0]))
        self._sampled_series: list[tuple[str, Mapping[str, str]]] = []
        self._sampled_keys: list[Key | None] = []
        """The key for each name and labels in `_sampled_series`, or None if the filter excludes it."""

    def counter(self, name: str, **labels: str) -> Series:
        """Return the counter with this name and labels. Hot paths should keep a reference to it."""
        return self._get_series("c", name, labels)

    def samples(self, name: str, **labels: str) -> Series:
        """Return the sample series with this name and labels. Hot paths should keep a reference to it."""
        return self._get_series("ms", name, labels)

    def gauge(self, name: str, value: float, **labels: str) -> None:
        """Set a gauge. Its name includes the host name after the prefix, unless the registry has no host name."""
        key = self._gauge_key(name, labels)
        if key is None:
            return
        interval = self._current_interval()
        if key not in self._gauges and not self._make_room_for_gauge(interval.start):
            self.dropped += 1
            return
        self._gauges[key] = (value, interval.start)
        interval.gauges[key] = value
        if self._emit is not None:
            self._emit("g", key, value)

    def replace_gauges(self, samples: Sequence[tuple[str, float, Mapping[str, str]]]) -> None:
        """Set the periodically sampled gauges, and remove those that have no sample, such as a former leader's."""
        series = [(name, labels) for name, _, labels in samples]
        if series != self._sampled_series:
            self._sampled_series = series
            self._sampled_keys = [self._gauge_key(name, labels) for name, labels in series]
        gauges = {key: value for key, (_, value, _) in zip(self._sampled_keys, samples, strict=True) if key is not None}
        while len(gauges) + len(self._gauges) > SERIES_MAX:
            gauges.popitem()
            self.dropped += 1
        if self._sampled_prefixes is not None and list(gauges) != list(self._sampled_gauges):
            self._sampled_prefixes = None
        self._sampled_gauges = gauges
        self._current_interval().gauges.update(gauges)
        if self._emit is not None:
            for key, value in gauges.items():
                self._emit("g", key, value)

    def _gauge_key(self, name: str, labels: Mapping[str, str]) -> Key | None:
        return self._key(name, labels, host=True) if self._passes_filter(name) else None

    def count(self, name: str, value: float = 1.0, **labels: str) -> None:
        """Add to a counter."""
        self._current_interval()
        self._get_series("c", name, labels).add(value)

    def sample(self, name: str, value: float, **labels: str) -> None:
        """Record a sample. Durations are in milliseconds."""
        self._current_interval()
        self._get_series("ms", name, labels).add(value)

    def roll(self) -> None:
        """Start a new interval if one is due. Call this every second, as the quantiles require."""
        self._current_interval()

    def display(self) -> dict[str, Any]:
        """Return the last complete interval, or the current one if none is complete yet."""
        current_interval = self._current_interval()
        if len(self._intervals) > 1:
            return interval_json(self._intervals[-2])
        return interval_json(self._partial_interval(current_interval))

    def completed(self, after_s: int) -> list[Interval]:
        """Return the retained complete intervals that started after second `after_s`, oldest first."""
        self._current_interval()
        return [interval for interval in list(self._intervals)[:-1] if interval.start > after_s]

    def prometheus(self) -> str:
        """Return all metrics since startup in the Prometheus text format."""
        cutoff_s = self._current_interval().start - (self.retention_s or math.inf)
        families = {
            text_format.sanitize_name(f"{self._prefix}.{metric.name}"): text_format.Family(metric.kind, metric.help)
            for metric in self._declared
        }

        def family(metric_name: str, kind: str) -> tuple[str, list[str]]:
            name = text_format.sanitize_name(metric_name)
            return name, families.setdefault(name, text_format.Family(kind, name)).lines

        for key, (value, updated_at) in self._gauges.items():
            if updated_at >= cutoff_s and key not in self._sampled_gauges:
                name, lines = family(key[0], "gauge")
                lines.append(text_format.value_line(name, key[1], value))
        if self._sampled_prefixes is None:
            self._sampled_prefixes = text_format.line_prefixes(self._sampled_gauges)
        numbers = map(text_format.format_go_number, self._sampled_gauges.values())
        for metric_name, prefixes in self._sampled_prefixes:
            _, lines = family(metric_name, "gauge")
            lines += [prefix + next(numbers) for prefix in prefixes]
        for kind, rows in self._series.items():
            for series in rows.values():
                aggregate = series.current
                total = series.lifetime_total + aggregate.total
                count = series.lifetime_count + aggregate.count
                # A counter is shown at 0 as soon as it exists, or `increase()` would miss its first rise.
                if not count and kind != "c":
                    continue
                name, lines = family(series.key[0], "counter" if kind == "c" else "summary")
                if kind == "c":
                    lines.append(text_format.value_line(name, series.key[1], total))
                else:
                    quantiles = series.recent.quantiles() if series.recent is not None else [math.nan] * len(QUANTILES)
                    lines += text_format.summary_lines(name, series.key[1], quantiles, total, count)
        hidden_names = {
            text_format.sanitize_name(f"{self._prefix}.{metric.name}")
            for metric in self._declared
            if not metric.has_default
        }
        return text_format.render_page(
            sorted(
                (name, other_family)
                for name, other_family in families.items()
                if other_family.lines or name not in hidden_names
            )
        )

    def _current_interval(self) -> Interval:
        now_s = self._wall_ns() // 1_000_000_000
        start = now_s // INTERVAL_S * INTERVAL_S
        self._slice_clock.now = now_s // SLICE_S
        if not self._intervals:
            self._intervals.append(Interval(start))
        elif self._intervals[-1].start != start:
            self._complete_interval(self._intervals[-1])
            self._intervals.append(Interval(start))
        return self._intervals[-1]

    def _complete_interval(self, interval: Interval) -> None:
        for kind, aggregates in (("c", interval.counters), ("ms", interval.samples)):
            for key, series in self._series[kind].items():
                aggregate = series.take()
                if aggregate is not None:
                    aggregates[key] = aggregate

    def _partial_interval(self, current_interval: Interval) -> Interval:
        counters, samples = (
            {key: series.current for key, series in self._series[kind].items() if series.current.count}
            for kind in ("c", "ms")
        )
        return Interval(current_interval.start, current_interval.gauges, counters, samples)

    def _get_series(self, kind: str, name: str, labels: Mapping[str, str]) -> Series:
        if not self._passes_filter(name):
            return self._null_series
        key = self._key(name, labels)
        rows = self._series[kind]
        series = rows.get(key)
        if series is None:
            if len(rows) >= SERIES_MAX:
                self.dropped += 1
                return self._null_series
            sample_window = SampleWindow(self._slice_clock) if kind == "ms" and self.retention_s > 0 else None
            series = rows[key] = Series(kind, key, self._emit, sample_window)
        return series

    def _make_room_for_gauge(self, now: int) -> bool:
        """Return whether another gauge fits. At the limit, drop those that were not set within the retention period."""
        gauges_max = SERIES_MAX - len(self._sampled_gauges)
        if len(self._gauges) >= gauges_max:
            cutoff_s = now - max(self.retention_s, INTERVAL_S * INTERVALS_KEPT)
            self._gauges = {key: entry for key, entry in self._gauges.items() if entry[1] >= cutoff_s}
        return len(self._gauges) < gauges_max

    def _passes_filter(self, name: str) -> bool:
        if not self._rules:
            return self._filter_default
        full_name = f"{self._prefix}.{name}"
        return next(
            (is_allowed for prefix, is_allowed in self._rules if full_name.startswith(prefix)), self._filter_default
        )

    def _key(self, name: str, labels: Mapping[str, str], *, host: bool = False) -> Key:
        parts = [self._prefix, self._hostname if host else "", name]
        return ".".join(part for part in parts if part), tuple(sorted(labels.items()))


def interval_json(interval: Interval) -> dict[str, Any]:
    """Return an interval in the format of `/v1/agent/metrics`."""
    timestamp = datetime.fromtimestamp(interval.start, UTC)
    return {
        "Timestamp": f"{timestamp:%Y-%m-%d %H:%M:%S} +0000 UTC",
        "Gauges": [
            {"Name": name, "Value": value, "Labels": dict(labels)}
            for (name, labels), value in sorted(interval.gauges.items())
        ],
        "Points": [],
        "Counters": [_aggregate_json(key, value) for key, value in sorted(interval.counters.items(), key=_item_key)],
        "Samples": [_aggregate_json(key, value) for key, value in sorted(interval.samples.items(), key=_item_key)],
    }


def _item_key(item: tuple[Key, Aggregate]) -> Key:
    return item[0]


def _aggregate_json(key: Key, value: Aggregate) -> dict[str, Any]:
    return {
        "Name": key[0],
        "Count": value.count,
        "Rate": value.total / INTERVAL_S,
        "Sum": value.total,
        "Min": value.lowest,
        "Max": value.highest,
        "Mean": value.mean,
        "Stddev": value.deviation,
        "Labels": dict(key[1]),
    }
