"""Derives a check's status and output from its results by applying thresholds and truncation. Performs no I/O."""

from __future__ import annotations

from pyconsul_agent.structs.checks import STATUSES

PASSING, WARNING, CRITICAL = STATUSES
OUTPUT_BYTES_MAX = 4096


class Thresholds:
    """Counts consecutive results, so that a new status is reported only once its threshold is reached.

    The counters start at their thresholds, so the first result is always reported. A warning counts as a success.
    """

    def __init__(
        self, success_before_passing: int = 0, failures_before_critical: int = 0, failures_before_warning: int = 0
    ) -> None:
        """Set the thresholds. Without `failures_before_warning`, failures are never reported as a warning."""
        self._success_before_passing = success_before_passing
        self._failures_before_critical = failures_before_critical
        self._failures_before_warning = failures_before_warning
        self._successes = success_before_passing
        self._failures = failures_before_critical

    def resume(self) -> None:
        """Reset the counters to zero, for a check that already has a status from earlier runs."""
        self._successes = self._failures = 0

    def count(self, status: str) -> str | None:
        """Count a result and return the status to report, or None to keep the previous one."""
        if status in (PASSING, WARNING):
            self._successes += 1
            self._failures = 0
            return status if self._successes >= self._success_before_passing else None
        self._failures += 1
        self._successes = 0
        if self._failures >= self._failures_before_critical:
            return status
        return WARNING if self._failures >= self._failures_before_warning > 0 else None


def is_first_failure_output(status: str, previous_output: str, output: str) -> bool:
    """Return whether an output-only change is urgent: it explains a failure, and `previous_output` did not."""
    is_expectation = output.startswith("Expect.") and not previous_output.startswith("Expect.")
    return status != PASSING and (not previous_output or is_expectation)


def truncate_output(output: str, bytes_max: int) -> str:
    """Truncate a TTL check's output to its first bytes, and append a notice if it was truncated."""
    data = output.encode("utf-8", "surrogateescape")
    if len(data) <= bytes_max:
        return output
    head = data[:bytes_max].decode("utf-8", "ignore")
    return f"{head} ... (captured {bytes_max} of {len(data)} bytes)"


def with_capture_note(tail: bytes, total: int, bytes_max: int) -> str:
    """Format the tail of a script's output, preceded by a notice if it was truncated."""
    text = tail.decode("utf-8", "replace")
    if total <= bytes_max:
        return text
    return f"Captured {bytes_max} of {total} bytes\n...\n{text}"


def script_status(exit_code: int) -> str:
    """Map an exit code to a status: 0 is passing, 1 is warning, and anything else is critical."""
    return {0: PASSING, 1: WARNING}.get(exit_code, CRITICAL)


def http_status(status_code: int) -> str:
    """Map an HTTP status code to a check status: 2xx is passing, 429 is warning, and anything else is critical."""
    if 200 <= status_code <= 299:
        return PASSING
    return WARNING if status_code == 429 else CRITICAL
