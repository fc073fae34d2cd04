"""Turns a check's results into its status and output: success and failure thresholds, and truncation. Pure."""

from __future__ import annotations

from pyconsul_agent.structs.checks import STATUSES

PASSING, WARNING, CRITICAL = STATUSES
OUTPUT_BYTES_MAX = 4096


class Thresholds:
    """Counts consecutive results; a new status shows only when its count is reached.

    The counters start full, so that the first result always shows. Warning counts as success.
    """

    def __init__(
        self, success_before_passing: int = 0, failures_before_critical: int = 0, failures_before_warning: int = 0
    ) -> None:
        """Without `failures_before_warning` failures never show as a warning."""
        self._success_before = success_before_passing
        self._failures_before = failures_before_critical
        self._warning_before = failures_before_warning
        self._successes = success_before_passing
        self._failures = failures_before_critical

    def resume(self) -> None:
        """Count from nothing, for a check that has a status from earlier runs."""
        self._successes = self._failures = 0

    def count(self, status: str) -> str:
        """Count a result; the status to report, empty when the last one stays."""
        if status in (PASSING, WARNING):
            self._successes += 1
            self._failures = 0
            return status if self._successes >= self._success_before else ""
        self._failures += 1
        self._successes = 0
        if self._failures >= self._failures_before:
            return status
        return WARNING if self._failures >= self._warning_before > 0 else ""


def is_first_reason(status: str, before: str, output: str) -> bool:
    """Whether an output that comes without a new status must not wait: it says why, and the one `before` did not."""
    is_expectation = output.startswith("Expect.") and not before.startswith("Expect.")
    return status != PASSING and (not before or is_expectation)


def cut_head(output: str, bytes_max: int) -> str:
    """A TTL check's note: its first bytes, with a mark where it was cut."""
    data = output.encode("utf-8", "surrogateescape")
    if len(data) <= bytes_max:
        return output
    head = data[:bytes_max].decode("utf-8", "ignore")
    return f"{head} ... (captured {bytes_max} of {len(data)} bytes)"


def with_capture_note(tail: bytes, total: int, bytes_max: int) -> str:
    """A script's output: its last bytes, with a line in front where it was cut."""
    text = tail.decode("utf-8", "replace")
    if total <= bytes_max:
        return text
    return f"Captured {bytes_max} of {total} bytes\n...\n{text}"


def script_status(exit_code: int) -> str:
    """0 passes, 1 warns, anything else is critical."""
    return {0: PASSING, 1: WARNING}.get(exit_code, CRITICAL)


def http_status(code: int) -> str:
    """2xx passes, 429 warns, anything else is critical."""
    if 200 <= code <= 299:
        return PASSING
    return WARNING if code == 429 else CRITICAL
