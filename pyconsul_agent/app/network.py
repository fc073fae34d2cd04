"""Lets an enrolled machine wait for its network, and remember its address for the next start."""

from __future__ import annotations

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.app.reload import Reread
from pyconsul_agent.config.known_address import store_address
from pyconsul_agent.config.options import Options
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import format_os_error

POLL_S = 0.5
REMINDER_INTERVAL_S = 30.0


async def wait_for_network(options: Options, reread: Reread, env: Env, log: Log) -> None:
    """Reread the options until they yield a usable network address. Raises ConfigError."""
    remind_at = env.clock.monotonic()
    while reason := options.resolved.missing_network:
        if env.clock.monotonic() >= remind_at:
            log.warn(f"Waiting for the network: {reason}. To use another address, start the agent with -bind")
            remind_at = env.clock.monotonic() + REMINDER_INTERVAL_S
        await sleep(POLL_S)
        options = reread()
    log.info("The network is up", address=options.resolved.advertise)


def remember_address(options: Options, env: Env, log: Log) -> None:
    """Store the address with which the agent has started. A full disk does not stop the agent."""
    stored_address = options.enrolled.address if options.enrolled else None
    if stored_address is not None and stored_address.ip != options.resolved.advertise:
        log.info("This machine's address has changed", before=stored_address.ip, now=options.resolved.advertise)
    try:
        store_address(env.files, options, env.interfaces.addresses())
    except OSError as error:
        log.warn("Cannot save this machine's address for the next start", error=format_os_error(error))
