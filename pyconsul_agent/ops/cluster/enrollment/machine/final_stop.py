"""Keeps a removed machine, or a needlessly restored server, stopped across restarts.

A retired ephemeral machine restarts instead, and enrolls again.
"""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Files
from pyconsul_agent.errors import Removed, StartAgain, format_os_error
from pyconsul_agent.structs.enrollment import NEXT_KEY_FILE
from pyconsul_agent.tls import issuing

STOPPED_FILE = "enrollment.stopped"
"""The file that records why the agent stopped permanently. The agent refuses to start while it exists."""
REASON_BYTES_MAX = 4096


class WasRetired(StartAgain):
    """The cluster has retired this ephemeral machine."""


def with_stop_recording(
    files: Files, data_dir: str, log: Log, on_fatal: Callable[[BaseException], None]
) -> Callable[[BaseException], None]:
    """Wrap the `on_fatal` callback so that the reason for a `Removed` error is first written to disk."""
    path = f"{data_dir}/{STOPPED_FILE}"

    def stop(error: BaseException) -> None:
        if isinstance(error, WasRetired):
            try:
                files.write_atomic(f"{data_dir}/{NEXT_KEY_FILE}", issuing.key_pem(issuing.make_key()).encode())
            except OSError as failure:
                log.error(
                    "this machine was retired and cannot save a new key, trying again", error=format_os_error(failure)
                )
                return
        if isinstance(error, Removed):
            try:
                _write(files, path, f"{error}\n".encode())
            except OSError as failure:
                log.error(
                    "cannot record that this agent must stay stopped: do not start it", error=format_os_error(failure)
                )
        on_fatal(error)

    return stop


def _write(files: Files, path: str, reason: bytes) -> None:
    try:
        files.write_atomic(path, reason)
    except OSError:  # an empty file can usually be created even on a full disk
        files.write_atomic(path, b"")


def refuse_if_stopped(files: Files, data_dir: str) -> None:
    """Raise Removed, with the recorded reason, if an earlier run stopped permanently."""
    path = f"{data_dir}/{STOPPED_FILE}"
    if files.exists(path):
        reason = files.read(path, bytes_max=REASON_BYTES_MAX).decode(errors="replace").strip()
        raise Removed(reason or f"this machine is no longer part of the cluster: empty {data_dir} and enroll it again")
