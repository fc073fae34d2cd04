"""Records on disk when this machine had a leader, so that it can detect a restore of a cluster that is still alive."""

from __future__ import annotations

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import DecodeError, format_os_error
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.enrollment import Span
from pyconsul_agent.telemetry.log_limits import ThrottledLog
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson_reader import decode, parse

RECORD_FILE = "enrollment.seen"
FILE_BYTES_MAX = 64 * 1024
SPANS_MAX = 16
IGNORED_GAP_MS = 30_000
"""Gaps shorter than this, such as elections, do not interrupt a period with a leader unless the agent restarts."""
UNSAVED_MS_MAX = 60_000
UNSAVED_TIME_DIVISOR = 10
"""The divisor that bounds unsaved time: a crash loses at most a tenth of the current period, up to UNSAVED_MS_MAX."""


class StoredSpans(GoStruct):
    """The content of RECORD_FILE."""

    spans: tuple[Span, ...] = wire("Spans", default=())


class LeaderRecord:
    """Records when this machine had a leader. `spans` are in order, and `has_leader` is the last poll's result."""

    def __init__(self, env: Env, data_dir: str, log: Log) -> None:
        self._env = env
        self._log = log
        self._throttled_log = ThrottledLog(env.clock.monotonic)
        self._path = f"{data_dir}/{RECORD_FILE}"
        self.spans = self._stored_spans = self._load()
        self.has_leader = False
        self._has_own_span = False

    def _load(self) -> tuple[Span, ...]:
        try:
            return decode(
                StoredSpans, parse(self._env.files.read(self._path, bytes_max=FILE_BYTES_MAX)), lenient=True
            ).spans
        except FileNotFoundError:
            return ()
        except (OSError, ValueError, DecodeError) as error:
            self._log.warn(
                "cannot read the time of this machine's last leader contact", file=self._path, error=str(error)
            )
            return ()

    async def note(self, has_leader: bool) -> None:
        """Record whether this machine currently has a leader."""
        self.has_leader = has_leader
        if has_leader:
            self._extend_span(self._env.clock.wall_ns() // 10**6)
        if self._is_store_due():
            spans = self.spans
            data = gojson.encode(StoredSpans(spans=spans))
            try:
                await self._env.blocking(lambda: self._env.files.write_atomic(self._path, data))
            except OSError as error:
                self._throttled_log.emit(
                    self._log.warn, f"cannot write {RECORD_FILE}, trying again", error=format_os_error(error)
                )
            else:
                self._stored_spans = spans

    def _extend_span(self, now_ms: int) -> None:
        # Drop spans that start in the future. They were recorded while the clock was ahead.
        spans = [span for span in self.spans if span.first_ms <= now_ms]
        is_continuation = self._has_own_span and len(spans) == len(self.spans)
        if spans and now_ms - spans[-1].last_ms < (IGNORED_GAP_MS if is_continuation else 0):
            spans[-1] = replace(spans[-1], last_ms=now_ms)
        else:
            spans.append(Span(first_ms=now_ms, last_ms=now_ms))
        if len(spans) > SPANS_MAX:  # forgetting a gap can only prevent a takeover
            spans[:2] = [replace(spans[1], first_ms=spans[0].first_ms)]
        self.spans = tuple(spans)
        self._has_own_span = True

    def _is_store_due(self) -> bool:
        if self.spans == self._stored_spans:
            return False
        current = self.spans[-1]
        if not self.has_leader or not self._stored_spans or self._stored_spans[-1].first_ms != current.first_ms:
            return True
        allowed_ms = min((current.last_ms - current.first_ms) // UNSAVED_TIME_DIVISOR, UNSAVED_MS_MAX)
        return abs(current.last_ms - self._stored_spans[-1].last_ms) >= allowed_ms
