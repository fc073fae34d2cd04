"""`enrollment.ca_copy`: the cluster's CA certificates in a file, for programs on this machine that call HTTPS."""

from __future__ import annotations

from functools import partial

from pyconsul_agent.env.base import Env
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.runtime.enrollment.identity_store import IdentityStore
from pyconsul_agent.telemetry.log_limits import ThrottledLog

RETRY_S = 5.0


async def keep_ca_copy(path: str, identity_store: IdentityStore, env: Env, log: Log) -> None:
    """Until cancelled: write the file at the start, and whenever the CAs change. During a rotation it has both."""
    throttled, written = ThrottledLog(env.clock.monotonic), b""
    while True:
        seen = identity_store.changed.version
        wanted = "".join(each.certificate for each in identity_store.trust.authorities).encode()
        try:
            if wanted != written:
                await env.blocking(partial(env.files.write_atomic, path, wanted, mode=0o644))
        except OSError as error:
            throttled.say(log.error, "cannot write enrollment.ca_copy, trying again", file=path, error=error.strerror)
            await sleep(RETRY_S)
        else:
            written = wanted
            await identity_store.changed.after(seen)
