"""Contacts the servers that a machine knows, and distinguishes those that are down from those that are unreachable."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import aclosing, suppress

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Address
from pyconsul_agent.errors import ConsulError, DialRefused
from pyconsul_agent.ops.cluster.enrollment.machine.exchange import EnrollmentClient, ServerGreeting, Unfit
from pyconsul_agent.ops.cluster.enrollment.machine.renewal import Seeds
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.runtime.gossip.address import parse_join_address

LOOKUP_S_MAX = 5.0


class ProbeResult(Record):
    """The result of probing the known servers. Each field is a sorted tuple of `host:port` addresses."""

    greetings: Mapping[str, ServerGreeting]
    foreign: tuple[str, ...]
    """The addresses at which a server from another cluster responded."""
    down: tuple[str, ...]
    """The addresses that refused the connection, which proves that no server is running there."""
    unreachable: tuple[str, ...]
    """The addresses that could not be reached. A server may still be running there."""


class ServerProber:
    """Probes servers to find out which are running. `seeds` are the servers listed in the configuration."""

    def __init__(self, enrollment_client: EnrollmentClient, seeds: Seeds) -> None:
        self._enrollment_client = enrollment_client
        self._seeds = seeds

    async def probe_servers(
        self,
        trusted_fingerprints: Collection[str],
        known_addresses: Collection[str] = (),
        *,
        pinned_fingerprints: Collection[str] = (),
        with_seeds: bool = False,
    ) -> ProbeResult:
        """Contact the `known_addresses` servers concurrently, and classify them.

        A server counts as foreign unless one of `trusted_fingerprints` signed its certificate or its key is
        `pinned_fingerprints`.
        """
        addresses = {parse_address(text) for text in known_addresses}
        if with_seeds:
            with suppress(TimeoutError):  # skip seed names that do not resolve in time
                async with timeout(LOOKUP_S_MAX), aclosing(self._seeds.addresses(lambda name, error: None)) as seeds:
                    async for address in seeds:
                        addresses.add(address)

        async def greet(address: Address) -> tuple[str, ServerGreeting | ConsulError]:
            try:
                return endpoint(*address), await self._enrollment_client.greet(
                    *address, trusted_fingerprints, pinned_fingerprints
                )
            except ConsulError as error:
                return endpoint(*address), error

        results = dict(await asyncio.gather(*map(greet, sorted(addresses))))
        return ProbeResult(
            greetings={server: result for server, result in results.items() if isinstance(result, ServerGreeting)},
            foreign=tuple(server for server, result in results.items() if isinstance(result, Unfit)),
            down=tuple(server for server, result in results.items() if isinstance(result, DialRefused)),
            unreachable=tuple(
                server
                for server, result in results.items()
                if not isinstance(result, ServerGreeting | Unfit | DialRefused)
            ),
        )


def parse_address(server: str) -> Address:
    """Split `host:port`."""
    target = parse_join_address(server, 0)
    return target.host, target.port
