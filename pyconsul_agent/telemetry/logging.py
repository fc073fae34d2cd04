"""The agent's logging: structlog creates the records, and `LogStream` distributes them. Implements `aio.log.Log`.

::

    log.info("text", key=value)
      Logger        structlog's bound logger; its context is the name of the component
      processors    add the timestamp, and the classic and modern wording (from telemetry.events for events)
      LogStream     sends records to the console (buffered until the banner is printed), monitors and the backlog
      renderers     produce the lines for each output, using that output's format and level

A message that no output wants costs a single comparison. This module does not access clocks or file descriptors
directly: both are passed to `LogStream`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from datetime import tzinfo
from typing import Any

import structlog

from pyconsul_agent.aio.defect_record import DefectRecord
from pyconsul_agent.primitives.record import MutableRecord, field
from pyconsul_agent.telemetry.events import (
    DEBUG,
    ERROR,
    INFO,
    TRACE,
    WARN,
    EventTexts,
    Line,
    Role,
    render_event,
    subsystem_of,
)
from pyconsul_agent.telemetry.renderers import RENDERERS, Format, Record

BACKLOG_RECORDS_MAX = 512
"""The number of records kept for a legacy monitor that attaches later. Consul 0.5 uses the same value."""

MONITOR_LINES_MAX = 512
"""The maximum number of lines queued for one monitor. Further lines are dropped and counted."""

HELD_RECORDS_MAX = 4096
"""The maximum number of records buffered until the startup banner is printed."""

MODULE, MESSAGE, TIMESTAMP = "@module", "@message", "@timestamp"
"""The reserved keys of an event dictionary. Their names cannot clash with logged pairs."""

_LEVEL_BY_NAME = {"TRACE": TRACE, "DEBUG": DEBUG, "INFO": INFO, "WARN": WARN, "ERR": ERROR, "ERROR": ERROR}
_LEVEL_BY_METHOD = {"trace": TRACE, "debug": DEBUG, "info": INFO, "warn": WARN, "error": ERROR}


def parse_level(text: str) -> int | None:
    """Return the level with this case-insensitive name, or None if there is none."""
    return _LEVEL_BY_NAME.get(text.upper())


class Logger(structlog.BoundLoggerBase):
    """A structlog bound logger that implements `aio.log.Log` and writes to a LogStream.

    Bound key-value pairs are added to every line.
    """

    _logger: LogStream

    @property
    def defects(self) -> DefectRecord:
        """The unexpected errors of the agent that this stream belongs to."""
        return self._logger.defects

    def event(self, name: str, /, **fields: object) -> None:
        """Log an event defined in `telemetry.events`. Unknown names and missing fields raise KeyError."""
        self._emit_record("event", name, fields)

    def trace(self, message: str, /, **pairs: object) -> None:
        if self._logger.threshold <= TRACE:
            self._emit_record("trace", message, pairs)

    def debug(self, message: str, /, **pairs: object) -> None:
        if self._logger.threshold <= DEBUG:
            self._emit_record("debug", message, pairs)

    def info(self, message: str, /, **pairs: object) -> None:
        if self._logger.threshold <= INFO:
            self._emit_record("info", message, pairs)

    def warn(self, message: str, /, **pairs: object) -> None:
        if self._logger.threshold <= WARN:
            self._emit_record("warn", message, pairs)

    def error(self, message: str, /, **pairs: object) -> None:
        self._emit_record("error", message, pairs)

    def named(self, name: str) -> Logger:
        """Return a child logger named `parent.name`."""
        return self.bind(**{MODULE: f"{self._context[MODULE]}.{name}"})

    def _emit_record(self, method: str, message: str, pairs: dict[str, object]) -> None:
        pairs[MESSAGE] = message
        (record,), _ = self._process_event(method, None, pairs)
        self._logger.put(record)


def gap_line(format: Format, wall_ns: Callable[[], int], count: int) -> str:
    """Return the line that stands for `count` lines that a stalled output has lost. No log level hides it."""
    lines: list[str] = []
    log = LogStream(write=lines.append, wall_ns=wall_ns, format=format).logger()
    log.warn("log lines were dropped because this output was not accepting them", count=count)
    return "".join(lines)


# --- the stream ----------------------------------------------------------------------------------------------------


class Monitor(MutableRecord, eq=False, dict=True):
    """One subscriber's queue. `wake` is called after each line; `take` empties the queue.

    `dropped` counts the lines lost because the reader was too slow.
    """

    format: Format
    level: int
    wake: Callable[[], None]
    lines: deque[str] = field(default_factory=deque)
    dropped: int = 0

    def take(self) -> list[str]:
        """Remove and return all queued lines, oldest first."""
        lines = list(self.lines)
        self.lines.clear()
        return lines

    def offer(self, lines: Iterable[str]) -> None:
        """Queue `lines`, dropping and counting any that do not fit."""
        for line in lines:
            if len(self.lines) >= MONITOR_LINES_MAX:
                self.dropped += 1
            else:
                self.lines.append(line)
                self.wake()


class LogStream:
    """Distributes log records to the console, monitors and a short backlog.

    `write(text)` receives complete lines, including line endings. It must write them immediately and must not raise.
    `write_warning` receives the classic `==> WARNING` lines, which Consul 0.5 wrote to stderr.
    """

    def __init__(
        self,
        *,
        write: Callable[[str], None],
        wall_ns: Callable[[], int],
        format: Format = "modern",
        level: int = INFO,
        role: Role = "server",
        held: bool = False,
        write_warning: Callable[[str], None] | None = None,
        time_zone: tzinfo | None = None,
    ) -> None:
        self.format = format
        self.level = self.threshold = level
        """`level` is the console's level. `threshold` is the lowest level that any output wants."""
        self.role = role
        self.held_dropped = 0
        self.defects = DefectRecord(wall_ns)
        self.on_event: Callable[[str, Mapping[str, Any]], None] | None = None
        """A callback that receives every user-visible event with its fields."""
        self._on_debug: Callable[[bool], None] | None = None
        self._write = write
        self._write_warning = write_warning or write
        self._wall_ns = wall_ns
        self._time_zone = time_zone
        self._held: deque[Record] | None = deque() if held else None
        self._backlog: deque[Record] = deque(maxlen=BACKLOG_RECORDS_MAX)
        self._monitors: list[Monitor] = []
        self._extra_sinks: list[Callable[[str], None]] = []

    def logger(self, name: str = "agent") -> Logger:
        """Return the root logger."""
        return Logger(self, [self._add_timestamp, self._build_record], {MODULE: name})

    def set_level(self, level: int) -> None:
        """Change the console's log level on reload. Monitors keep their own levels."""
        self.level = level
        self._update_threshold()

    def watch_debug(self, callback: Callable[[bool], None]) -> None:
        """Call `callback` with whether any output wants debug messages, now and after each level change."""
        self._on_debug = callback
        self._update_threshold()

    def add_sink(self, write: Callable[[str], None]) -> None:
        """Add an output (a log file, syslog) for every console log line. It has the same contract as `write`."""
        self._extra_sinks.append(write)

    def for_another_thread(self) -> LogStream:
        """Return a stream that writes to the current outputs at once, without the monitors, which need the loop."""
        stream = LogStream(
            write=self._write, wall_ns=self._wall_ns, format=self.format, role=self.role, time_zone=self._time_zone
        )
        stream._extra_sinks = list(self._extra_sinks)
        return stream

    def release(self) -> None:
        """Stop holding records back, and print those that were held. Call this after the banner is printed."""
        held_records, self._held = self._held, None
        for record in held_records or ():
            self._print(record)

    def monitor(self, *, format: Format, level: int, wake: Callable[[], None], with_backlog: bool = False) -> Monitor:
        """Subscribe to the log. With `with_backlog`, recent records are delivered first, as in the legacy RPC."""
        monitor = Monitor(format, level, wake)
        if with_backlog:
            for record in self._backlog:
                monitor.offer(RENDERERS[format](record, level, self._time_zone))
        self._monitors.append(monitor)
        self._update_threshold()
        return monitor

    def unmonitor(self, monitor: Monitor) -> None:
        """Unsubscribe a monitor. Safe to call twice."""
        if monitor in self._monitors:
            self._monitors.remove(monitor)
            self._update_threshold()

    def put(self, record: Record) -> None:
        """Send a record to all outputs."""
        if self.format == "classic":
            for line in record.texts.console:
                if not line.held_only or self._held is not None:
                    (self._write_warning if line.is_warning else self._write)(f"{line.text}\n")
        self._backlog.append(record)
        for monitor in self._monitors:
            monitor.offer(RENDERERS[monitor.format](record, monitor.level, self._time_zone))
        if self._held is None:
            self._print(record)
        elif len(self._held) < HELD_RECORDS_MAX:
            self._held.append(record)
        else:
            self.held_dropped += 1

    def _print(self, record: Record) -> None:
        indent = "    " if self.format == "classic" else ""
        lines = RENDERERS[self.format](record, self.level, self._time_zone)
        if lines:
            text = "".join(f"{indent}{line}\n" for line in lines)
            self._write(text)
            for sink in self._extra_sinks:
                sink(text)

    def _update_threshold(self) -> None:
        self.threshold = min((self.level, *(monitor.level for monitor in self._monitors)))
        if self._on_debug is not None:
            self._on_debug(self.threshold <= DEBUG)

    # --- processors of structlog ----------------------------------------------------------------------------------

    def _add_timestamp(self, logger: object, method: str, fields: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        fields[TIMESTAMP] = self._wall_ns()
        return fields

    def _build_record(self, logger: object, method: str, fields: MutableMapping[str, Any]) -> tuple[Any, Any]:
        """Build the record, in the argument form that structlog expects. The key `from_` is shown as `from`."""
        wall_ns = fields.pop(TIMESTAMP)
        module = fields.pop(MODULE)
        message = fields.pop(MESSAGE)
        if method == "event":
            if self.on_event is not None:
                self.on_event(message, fields)
            texts = render_event(message, self.role, fields)
        else:
            level = _LEVEL_BY_METHOD[method]
            pairs = tuple([(key.removesuffix("_"), value) for key, value in fields.items()])
            texts = EventTexts(
                (Line(level, module, message, pairs),), (Line(level, subsystem_of(module), message, pairs),)
            )
        return (Record(wall_ns, texts),), {}
