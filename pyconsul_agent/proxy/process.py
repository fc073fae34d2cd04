"""The proxy's process: startup, self-registration, logging, signals and shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import logging

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.connect.routes import LocalService
from pyconsul_agent.api.connection import Connection
from pyconsul_agent.api.consul import Consul
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.serving.registration import Registration
from pyconsul_agent.env.daemon.signals import HANGUP, PRINT_METRICS, on_signals
from pyconsul_agent.env.descriptors import raise_limit
from pyconsul_agent.env.loops import loop_factory
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.proxy.config import WILDCARD_ADDRESS, ProxyConfig
from pyconsul_agent.proxy.running import Proxy, registered_config

DRAIN_TIMEOUT_S = 5.0
TTL_S = 30.0


class Options(Record):
    """The proxy's options, with either `config` or `proxy_id` set.

    If `register_as` is set, the proxy registers its public listener under that ID.
    """

    config: ProxyConfig | None = None
    register_as: str = ""
    proxy_id: str = ""
    datacenter: str = ""


def run(connection: Connection, options: Options, log: Log) -> None:
    """Run the proxy until SIGINT or SIGTERM. Raises ConsulError if it cannot start."""
    raise_limit()
    handler = _LogForwarder(log)
    level = LOG.level
    LOG.addHandler(handler)
    LOG.setLevel(logging.DEBUG)
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            runner.run(_main(connection, options, log))
    finally:
        LOG.removeHandler(handler)
        LOG.setLevel(level)


async def _main(connection: Connection, options: Options, log: Log) -> None:
    signals = asyncio.Semaphore(0)
    restore_signals = on_signals(lambda word: None if word in (HANGUP, PRINT_METRICS) else signals.release())
    try:
        async with Consul.of(connection) as consul, Proxy(Caller(consul), log) as proxy:
            await run_until_first_done(_serve(proxy, Caller(consul), options, log), signals.acquire())
            proxy.listeners.remove_all()
            if proxy.listeners.connections:
                log.info(
                    "Waiting for connections to close",
                    count=proxy.listeners.connections,
                    count_max=f"{DRAIN_TIMEOUT_S:g}s",
                )
            await run_until_first_done(
                proxy.listeners.wait_drained(), signals.acquire(), asyncio.sleep(DRAIN_TIMEOUT_S)
            )
    finally:
        restore_signals()


async def _serve(proxy: Proxy, caller: Caller, options: Options, log: Log) -> None:
    config = options.config or (await registered_config(caller, options.proxy_id, options.datacenter))[0]
    await proxy.start(config)
    async with _registration(caller, config, options.register_as) if options.register_as else contextlib.nullcontext():
        log.info("Proxy loaded config and ready to serve")
        if options.proxy_id:
            await proxy.follow(options.proxy_id, options.datacenter)
        else:
            await asyncio.Event().wait()


def _registration(caller: Caller, config: ProxyConfig, proxy_id: str) -> Registration:
    (bind,) = (listener.bind for listener in config.listeners if isinstance(listener.target, LocalService))
    definition = {
        "Kind": "connect-proxy",
        "ID": proxy_id,
        "Name": f"{config.service}-proxy",
        "Port": bind[1],
        "Address": "" if bind[0] in (WILDCARD_ADDRESS, "::") else bind[0],
        "Proxy": {"DestinationServiceName": config.service},
    }
    return Registration(caller, definition, TTL_S)


class _LogForwarder(logging.Handler):
    """Forwards the client library's log records to the proxy's log."""

    def __init__(self, log: Log) -> None:
        super().__init__()
        self._log = log

    def emit(self, record: logging.LogRecord) -> None:
        levels = {logging.DEBUG: self._log.debug, logging.INFO: self._log.info, logging.WARNING: self._log.warn}
        levels.get(record.levelno, self._log.error)(record.getMessage())
