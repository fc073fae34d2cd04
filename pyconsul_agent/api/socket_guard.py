"""Keeps every library in the process away from the developer's own agent while a test uses `consul_env`.

The guard wraps the methods of Python's sockets. An audit hook would not see a request on a pooled connection, and could
not be removed after the test. Our own client is exempt, because `confinement.py` knows whether it was given a URL.
"""

from __future__ import annotations

import errno
import os
import socket
import ssl
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from typing import Any, NamedTuple
from urllib.parse import urlsplit
from weakref import WeakKeyDictionary

from pyconsul_agent.api.confinement import IS_OWN_CLIENT
from pyconsul_agent.api.connection import DEFAULT_ADDRESS, split_addresses
from pyconsul_agent.api.own_listeners import Endpoint, IPAddress, Run, is_served_by, parse_ip
from pyconsul_agent.errors import ConsulError

IMPLIED_PORTS = (80, 443, 8500)
"""The ports that libraries assume for an address without one."""
LOCALHOST = frozenset(map(parse_ip, ("127.0.0.1", "::1")))
"""The addresses at which programs usually reach one and the same local agent."""
WILDCARDS = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - nothing listens here
"""Where a connection to a wildcard address goes."""
_REPLACED: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
"""The method that each wrapper has replaced, or None if the class inherits it."""


class _ConnectionRefused(ConsulError, ConnectionRefusedError):
    """Also an OSError, so that a fixture can poll the address until the server that it has started listens there."""


class _Target(NamedTuple):
    host: str
    """A name or an address, or the path of a Unix socket."""
    port: int
    """0 for a Unix socket."""


def _targets(addresses: Iterable[str]) -> set[_Target]:
    """Parse values of CONSUL_HTTP_ADDR."""
    targets = set()
    for address in (address for text in addresses for address in split_addresses(text.strip())):
        if address.startswith("unix://"):
            targets.add(_Target(os.path.realpath(address.removeprefix("unix://")), 0))
        elif address:
            with suppress(ValueError):  # no client can connect to an invalid address
                url = urlsplit(address if "://" in address else f"//{address}")
                ports = [url.port] if url.port else IMPLIED_PORTS
                targets.update(_Target(url.hostname or "localhost", port) for port in ports)
    return targets


class SocketGuard:
    """The guard of one test."""

    def __init__(self, addresses: Iterable[str], permitted_address: str, run: Run) -> None:
        """Guard the agents at `addresses` and at the default address, except the one at `permitted_address`."""
        self.refusals: set[str] = set()
        """The messages of all refusals, which a library may have swallowed."""
        self._guarded = _targets([*addresses, DEFAULT_ADDRESS])
        self._permitted = _targets([permitted_address])
        self._ports = {target.port for target in self._guarded}
        self._run = run
        self._resolved: dict[str, set[IPAddress]] = {}
        self._served_by_run: set[Endpoint] = set()
        self._is_active = False

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Within the block, refuse new connections to the guarded agents, and writes to those that are open."""
        wrappers = [
            (socket.socket, "connect", self._connect),
            (socket.socket, "connect_ex", self._connect_ex),
            *((socket.socket, name, self._send) for name in ("send", "sendall", "sendmsg")),
            *((ssl.SSLSocket, name, self._send) for name in ("send", "write")),
        ]
        with ExitStack() as stack:
            for owner, name, wrapper in wrappers:
                if hasattr(owner, name):  # Windows has no `sendmsg`
                    stack.enter_context(_wrapped(owner, name, wrapper))
            self._is_active = True
            try:
                yield
            finally:
                self._is_active = False  # a library that was imported during the test may have kept a wrapper

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Within the block, refuse nothing."""
        was_active, self._is_active = self._is_active, False
        try:
            yield
        finally:
            self._is_active = was_active

    def _connect(self, method: Callable[..., Any], sock: socket.socket, address: Any) -> Any:
        if refusal := self._refusal(sock, address):
            raise _ConnectionRefused(errno.ECONNREFUSED, refusal)
        return method(sock, address)

    def _connect_ex(self, method: Callable[..., Any], sock: socket.socket, address: Any) -> Any:
        return errno.ECONNREFUSED if self._refusal(sock, address) else method(sock, address)

    def _send(self, method: Callable[..., Any], sock: socket.socket, *arguments: Any, **options: Any) -> Any:
        peer = None
        with suppress(OSError):  # the method itself reports that the socket is not connected
            peer = sock.getpeername()
        if refusal := self._refusal(sock, peer):
            raise ConsulError(refusal)  # after an OSError, httpx would wait for a response
        return method(sock, *arguments, **options)

    def _refusal(self, sock: socket.socket, address: Any) -> str:
        """Return why this socket address may not be used, or "" if it may."""
        if not self._is_active or IS_OWN_CLIENT.get() or sock.type == socket.SOCK_DGRAM:
            return ""
        match address:
            case (str(host), int(port), *_) if port and port in self._ports:
                endpoints: list[Endpoint] = [(ip, port) for ip in self._resolve(host)]
                name = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            case str() | bytes() if 0 in self._ports and (name := os.fsdecode(address)).isprintable():
                endpoints = [os.path.realpath(name)]
            case _:
                return ""
        guarded = [endpoint for endpoint in endpoints if self._is_guarded(endpoint)]
        if not guarded or any(map(self._is_served_by_run, guarded)):  # for a name, `_send` checks the actual peer
            return ""
        refusal = (
            f"this test uses `consul_env`, but a client tried to reach {name}, which is not the test's agent: "
            "create the client in the test or in a function-scoped fixture, so that it reads CONSUL_HTTP_ADDR then"
        )
        self.refusals.add(refusal)
        return refusal

    def _is_guarded(self, endpoint: Endpoint) -> bool:
        return self._is_among(endpoint, self._guarded) and not self._is_among(endpoint, self._permitted)

    def _is_among(self, endpoint: Endpoint, targets: set[_Target]) -> bool:
        if isinstance(endpoint, str):
            return (endpoint, 0) in targets
        address, port = endpoint
        aliases = LOCALHOST if address in LOCALHOST else {address}
        return any(aliases & self._resolve(target.host) for target in targets if target.port == port)

    def _is_served_by_run(self, endpoint: Endpoint) -> bool:
        if endpoint not in self._served_by_run and is_served_by(self._run, endpoint):
            self._served_by_run.add(endpoint)
        return endpoint in self._served_by_run

    def _resolve(self, host: str) -> set[IPAddress]:
        with suppress(ValueError):  # it is a name
            return {parse_ip(WILDCARDS.get(host, host))}
        if host not in self._resolved:
            try:
                rows = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            except OSError, UnicodeError:  # then no client finds it either
                rows = []
            self._resolved[host] = {parse_ip(str(address[0])) for *_, address in rows}
        return self._resolved[host]


@contextmanager
def _wrapped(owner: type, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Within the block, call `wrapper` with the original method and its arguments in place of that method."""
    method = getattr(owner, name)

    @wraps(method)
    def call(*arguments: Any, **options: Any) -> Any:
        return wrapper(method, *arguments, **options)

    _REPLACED[call] = vars(owner).get(name)
    setattr(owner, name, call)
    try:
        yield
    finally:
        # A fixture of a wider scope may have patched the method during the test, for example to ban the network. Its
        # patch must stay. When it ends, it puts back the wrapper of this test, which a later test then removes.
        while (current := vars(owner).get(name)) in _REPLACED:
            if (replaced := _REPLACED[current]) is None:
                delattr(owner, name)
            else:
                setattr(owner, name, replaced)
