"""Keeps the clients of a test that uses `consul_env` away from the developer's own agent.

A client reads the environment when it is created, which for a module's client is long before the test. Its requests are
refused instead of redirected, because its token, caches, locks and watches all belong to the other agent.
`socket_guard.py` stops the clients of other libraries.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from pyconsul_agent.api.embedded_agents import EMBEDDED_AGENTS
from pyconsul_agent.errors import ConsulError

IS_OWN_CLIENT = ContextVar("IS_OWN_CLIENT", default=False)
"""Whether our client is using a socket. The socket guard then leaves the decision to `require_permitted`."""


class _Confinement(NamedTuple):
    inherited_address: str
    """The value of CONSUL_HTTP_ADDR before the test."""
    permitted_urls: set[str]


_ACTIVE: list[_Confinement] = []
"""The last one applies."""


@contextmanager
def confined_to(urls: Iterable[str]) -> Iterator[None]:
    """Within the block, let clients that were given no URL reach only the agents at `urls`, and embedded ones."""
    inherited_address = _ACTIVE[0].inherited_address if _ACTIVE else os.environ.get("CONSUL_HTTP_ADDR", "")
    _ACTIVE.append(_Confinement(inherited_address, set(urls)))
    try:
        yield
    finally:
        _ACTIVE.pop()


def permit_if_chosen(address: str, urls: Iterable[str]) -> None:
    """Permit the `urls` that a new client has found in CONSUL_HTTP_ADDR, if the test itself has set that `address`."""
    for confinement in _ACTIVE[-1:]:
        if address not in ("", confinement.inherited_address):
            confinement.permitted_urls.update(urls)


def require_permitted(url: str) -> None:
    """Raise ConsulError if a client that was given no URL may not reach the agent at `url` now."""
    for confinement in _ACTIVE[-1:]:
        if url not in confinement.permitted_urls and url not in EMBEDDED_AGENTS:
            raise ConsulError(
                f"this test uses `consul_env`, but the client points at {url}, which is not the test's agent: "
                "create the client in a fixture that depends on `consul_env`, or give it a URL"
            )
