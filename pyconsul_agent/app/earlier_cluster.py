"""Detects servers of an earlier cluster from the same `init.secret` or archive, to which a first server gives way."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import aclosing, suppress

from pyconsul_agent.env.timeouts import sleep, timeout
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.hostport import endpoint
from pyconsul_agent.runtime.enrollment import certificates
from pyconsul_agent.runtime.enrollment.exchange import Exchange
from pyconsul_agent.runtime.enrollment.identity_store import IdentityStore
from pyconsul_agent.runtime.enrollment.renewal import Seeds
from pyconsul_agent.runtime.gossip.address import parse_join_address
from pyconsul_agent.structs.enrollment import Authority, Greeting

LOOKUP_S_MAX = 5.0
LOOK_S = 5.0


async def greetings(
    exchange: Exchange, seeds: Seeds, authorities: Collection[str], known: Collection[str] = ()
) -> dict[str, Greeting]:
    """What those servers of `seeds` and `known` say that one of these CAs vouches for, by `host:port`."""
    found: dict[str, Greeting] = {}
    addresses = {(each.host, each.port): None for each in (parse_join_address(text, 0) for text in known)}
    with suppress(TimeoutError):
        async with timeout(LOOKUP_S_MAX), aclosing(seeds.addresses(lambda name, error: None)) as configured:
            async for address in configured:
                addresses[address] = None

    async def greet(host: str, port: int) -> None:
        with suppress(ConsulError):  # it is down, or of no concern
            found[endpoint(host, port)] = await exchange.greet(host, port, authorities)

    await asyncio.gather(*(greet(*each) for each in addresses))
    return dict(sorted(found.items()))


async def give_way(
    identity_store: IdentityStore, exchange: Exchange, seeds: Seeds, fatal: Callable[[ConsulError], None]
) -> None:
    """End a founder that is still the only server when a rival comes up, which was down at its first start."""
    identity = identity_store.identity
    voucher = [certificates.fingerprint_of(Authority(certificate=identity_store.trust.succession[0]))]
    while len(identity_store.trust.servers) == 1 and any(
        identity_store.now < each.ends for each in identity.join_tokens
    ):
        for server, greeting in (await greetings(exchange, seeds, voucher)).items():
            if greeting.begins < identity_store.trust.begins:
                fatal(ConsulError(founded_already(server, identity.name)))
                return
        await sleep(LOOK_S)


def founded_already(server: str, name: str) -> str:
    """Why a server does not found a prepared cluster, and the cure."""
    return (
        f"the cluster of this init.secret exists already, with a server at {server}: run `cluster remove {name}` "
        "there, and start this machine with an empty data directory and a new join token in place of -init"
    )
