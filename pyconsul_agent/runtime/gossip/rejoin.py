"""Rejoins the gossip pool after a restart, through the members in serf's snapshot."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import NetError

REJOIN_CONTACTS = 3
"""The number of members to contact.

Serf contacts only one, which may have just restarted too and not know that the others consider us dead. We would then
not learn of that, and refute it, until the next push/pull.
"""
REJOIN_STAGGER_S = 1.0
"""How long to wait for a member's response before also trying the next one."""

Contact = Callable[[str, str], Awaitable[bool]]
"""A function of (name, address) that returns whether a push/pull succeeded. Raises NetError for an invalid address."""


async def rejoin(
    alive_members: Mapping[str, str],
    contact: Contact,
    has_peers: Callable[[], bool],
    rng: random.Random,
    log: Log,
    *,
    pool: str,
    own_name: str,
    interval_s: float,
) -> None:
    """Try the previously live members every `interval_s`, until one responds or another member contacts us."""
    known_members = sorted((name, address) for name, address in alive_members.items() if name != own_name)
    while known_members and not await _attempt(known_members, contact, rng, log, pool):
        log.warn("Failed to re-join any previously known node")
        await sleep(interval_s)
        if has_peers():
            return


async def _attempt(
    known_members: list[tuple[str, str]], contact: Contact, rng: random.Random, log: Log, pool: str
) -> bool:
    """Contact the members in random order until a few have responded. Return whether any did.

    The next one is tried when one has responded or failed, or after a second, because an unused address gives no error.
    """
    rng.shuffle(known_members)
    untried_members = list(known_members)
    contact_tasks: set[asyncio.Task[bool]] = set()
    member_by_task: dict[asyncio.Task[bool], tuple[str, str]] = {}
    response_count = 0
    try:
        while (untried_members or contact_tasks) and response_count < REJOIN_CONTACTS:
            if untried_members:
                member = untried_members.pop(0)
                task = asyncio.get_running_loop().create_task(_contact_member(*member, contact, log, pool))
                contact_tasks.add(task)
                member_by_task[task] = member
            timeout_s = REJOIN_STAGGER_S if untried_members else None
            done, contact_tasks = await asyncio.wait(
                contact_tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                if task.result():
                    response_count += 1
                    if response_count == 1:
                        name, address = member_by_task[task]
                        log.event("rejoined", pool=pool, name=name, address=address)
    finally:
        for task in contact_tasks:
            task.cancel()
        await asyncio.gather(*contact_tasks, return_exceptions=True)
    return response_count > 0


async def _contact_member(name: str, address: str, contact: Contact, log: Log, pool: str) -> bool:
    """Return whether a member from the snapshot responded at its former address."""
    log.event("rejoin_attempt", pool=pool, name=name, address=address)
    try:
        return await contact(name, address)
    except NetError as error:
        log.warn("Snapshot has an unusable address", node=name, address=address, error=str(error))
        return False
