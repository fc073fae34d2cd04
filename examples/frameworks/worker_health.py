"""Reports the health of the Celery worker, as the service `web-worker`.

The worker reports that it runs. systemd runs this file after the worker has exited, which reports a crash. It imports
none of the application's code, so it also works when that code is broken.
"""

import logging
import os
import time

from pyconsul_agent import Check, ConsulError, sync

SERVICE = "web-worker"
TTL = "60s"
"""Long enough for a deployment to restart the worker unnoticed."""
REPORT_INTERVAL_S = 10
REQUEST_TIMEOUT_S = 2


def report(status, output):
    """Register the service, which changes nothing if it exists, and set its status."""
    try:
        with sync.Consul(timeout=REQUEST_TIMEOUT_S) as consul:
            consul.agent.register(SERVICE, checks=[Check.ttl(TTL, id=SERVICE, status=status)])
            consul.agent.update_check(SERVICE, status, output)
    except ConsulError as error:
        logging.getLogger(__name__).warning("cannot report the worker's health: %s", error)


class Heartbeat:
    """A handler for Celery's own heartbeat, which stops while the worker's main loop hangs or has no broker."""

    def __init__(self):
        self._due_at = time.monotonic()

    def __call__(self, **_):
        if time.monotonic() >= self._due_at:
            report("passing", "The worker is running")
            self._due_at = time.monotonic() + REPORT_INTERVAL_S


def report_exit(environ):
    """Report a crash. The variables are those that systemd gives to `ExecStopPost`."""
    if environ["SERVICE_RESULT"] != "success":
        cause = f"{environ['SERVICE_RESULT']} {environ.get('EXIT_STATUS', '')}".strip()
        report("critical", f"The worker has crashed ({cause}). Run `journalctl -u web-worker`.")


if __name__ == "__main__":
    report_exit(os.environ)
