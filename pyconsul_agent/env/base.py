"""`Env` and its protocols: the interface to the operating system's clocks, network, files and processes.

`real` implements them; `sim.env` simulates them.

Time. Timers are asyncio's own (`timeouts.sleep`, `asyncio.timeout`, `loop.call_at`): the real loop runs them in real
time, `sim.loop` in virtual time. Code that needs to *read* a clock uses `env.clock`; `clock.monotonic()` has the same
base as `loop.time()`.

Network. Both ends are asyncio protocols and transports, so that asyncio streams run unchanged on simulated links.
Operating system errors are raised as `errors.NetError` or its subclasses.

Files. Small files only (keyrings, persisted services, serf snapshots); the raft log has its own interface,
`runtime.raft.storage`.
"""

from __future__ import annotations

import asyncio
import random
import ssl
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Protocol

from pyconsul_agent.env.memory import AgentMemory
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.record import Record, field

Address = tuple[str, int]
"""A numeric (IP address, port) pair."""


class Clock(Protocol):
    """The interface for reading clocks. Its methods never block."""

    def monotonic(self) -> float:
        """Return monotonic seconds, on the same time base as `loop.time()`."""

    def lag(self, due_at: float) -> float:
        """Return how many seconds this process is behind the monotonic deadline `due_at`, or 0.0 if it is on time.

        Check this before treating a peer as unresponsive: a stalled loop has not yet read what arrived during the
        stall.
        """

    def boottime(self) -> float:
        """Return monotonic seconds, including time that the machine was suspended. Used for leases and TTLs."""

    def wall_ns(self) -> int:
        """Return nanoseconds since 1970 UTC. The value may jump, so use it only for display and certificates."""


class Datagrams(Protocol):
    """A bound UDP socket."""

    @property
    def local(self) -> Address: ...

    def send(self, data: bytes, destination: Address) -> None:
        """Send the datagram or drop it. Never blocks and never raises network errors."""

    def close(self) -> None: ...


class Listener(Protocol):
    """A listening stream socket."""

    @property
    def local(self) -> Address: ...

    async def close(self) -> None:
        """Stop accepting connections. Connections that were already accepted stay open."""


class Net(Protocol):
    """The interface for listening and connecting on one host's network."""

    async def listen(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int, *, tls: ssl.SSLContext | None = None
    ) -> Listener:
        """Accept TCP connections. Raises NetError if the port cannot be bound."""

    async def connect[ProtocolT: asyncio.BaseProtocol](
        self,
        factory: Callable[[], ProtocolT],
        host: str,
        port: int,
        *,
        local_host: str | None = None,
        timeout_s: float = 10.0,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> tuple[asyncio.Transport, ProtocolT]:
        """Dial TCP (no-delay and keep-alive on). Raises DialRefused, SourceUnavailable, NetTimeout or DialError."""

    async def datagrams(
        self,
        receive: Callable[[bytes, Address], None],
        host: str,
        port: int,
        *,
        connected: tuple[Address, Callable[[NetError], None]] | None = None,
    ) -> Datagrams:
        """Bind a UDP socket and call `receive(data, from_)` from a drain loop. Raises NetError if binding fails.

        With `connected=(peer, failed)`, receive only from that peer, and call `failed` when its host reports that the
        port is closed.
        """

    async def join_multicast(self, receive: Callable[[bytes, Address], None], group: Address, host: str) -> Datagrams:
        """Join a multicast group on the network of the local address `host`.

        Other processes on this machine may receive the same datagrams. Raises NetError.
        """

    async def serve_udp(
        self,
        try_fast_reply: Callable[[bytes], bytes | None],
        receive: Callable[[bytes, Address, Callable[[bytes], None]], None],
        host: str,
        port: int,
    ) -> Datagrams:
        """Bind a UDP socket for a request-response server. Raises NetError if the port cannot be bound.

        Each datagram is passed to `try_fast_reply`, whose result is sent back immediately. If it returns None, the
        datagram is passed to `receive(data, from_, reply)`. Either way, the response is sent from the address that
        received the request.
        """

    async def listen_unix(
        self,
        factory: Callable[[], asyncio.BaseProtocol],
        path: str,
        *,
        mode: int,
        owner: tuple[int, int] = (-1, -1),
    ) -> Listener:
        """Listen on the Unix socket at `path`.

        `owner` is a (user, group) pair, where -1 means the process's own ID. Raises NetError.
        """

    async def connect_unix[ProtocolT: asyncio.BaseProtocol](
        self, factory: Callable[[], ProtocolT], path: str
    ) -> tuple[asyncio.Transport, ProtocolT]: ...


class Files(Protocol):
    """The file system interface.

    Paths are strings. Missing files raise FileNotFoundError, and other failures raise OSError.
    """

    def exists(self, path: str) -> bool: ...
    def is_dir(self, path: str) -> bool: ...
    def is_file(self, path: str) -> bool:
        """Return whether `path` is, or links to, a regular file (not a directory, pipe, socket or device)."""

    def list_dir(self, path: str) -> list[str]: ...
    def make_dirs(self, path: str, *, mode: int = 0o700) -> None: ...
    def read(self, path: str, *, bytes_max: int = -1) -> bytes:
        """Return the whole file, or its first `bytes_max` bytes."""

    def read_parts(self, path: str, parts: Sequence[tuple[int, int]]) -> list[bytes]:
        """Return the bytes of each (start, end) range, truncated at the end of the file."""

    def write_atomic(
        self, path: str, data: bytes, *, mode: int = 0o600, sync: bool = True, sync_folder: bool = True
    ) -> None:
        """Atomically replace `path` with `data`: write a temporary file, fsync, rename, and fsync the directory.

        Without `sync`, readers still never see a partial file, but a power failure may lose it. Without `sync_folder`,
        it may be lost until the directory is synced; one such sync covers many files.
        """

    def lock(self, path: str) -> Callable[[], None]:
        """Lock the file `path`, creating it if needed, and return a function that releases the lock.

        The lock is also released when the process exits for any reason. Raises BlockingIOError if it is already held.
        """

    def append(self, path: str, data: bytes, *, sync: bool = False) -> None: ...
    def rename(self, old_path: str, new_path: str) -> None: ...
    def remove(self, path: str) -> None: ...
    def remove_tree(self, path: str) -> None: ...
    def sync_dir(self, path: str) -> None: ...
    def size(self, path: str) -> int: ...
    def space(self, path: str) -> tuple[int, int] | None:
        """Return the available and total bytes of the file system at `path`, or None if it does not report them."""


class ProcessResult(Record):
    """The result of a child process.

    `output` is stdout and stderr merged, truncated to the given limit (the end is kept). `output_total` is the number
    of bytes that the child wrote.
    """

    exit_code: int
    output: bytes
    truncated: bool
    timed_out: bool = False
    output_total: int = 0
    errors: bytes = b""
    """The start of stderr, if it was captured separately. `output` then contains only stdout."""
    has_survivors: bool = False
    """Whether the child was still running at its timeout, and it or a process of its group could not be killed."""


KillCallback = Callable[[Callable[[], bool]], None]
"""Receives a function that returns whether a killed child, or a process of its group, is still alive."""


class Process(Protocol):
    """Runs child processes, each in its own process group so that it can be killed with its descendants."""

    async def run(
        self,
        arguments: Sequence[str],
        *,
        timeout_s: float,
        output_bytes_max: int,
        environment: dict[str, str] | None = None,
        stdin: bytes | None = None,
        on_output: Callable[[bytes], None] | None = None,
        separate_errors: bool = False,
        on_kill: KillCallback | None = None,
    ) -> ProcessResult:
        """Run a program to completion, passing its output to `on_output` as it arrives.

        A timeout or a cancellation kills the group, and ends the call even if that has no effect. `on_kill` is called
        if the program's own process was still running then.
        """
        ...


class Resolver(Protocol):
    """Resolves host names. A lookup can take half a minute, so callers must set a timeout."""

    async def resolve(self, host: str) -> list[str]:
        """Return the IP addresses of `host`, IPv4 first. An IP address is returned immediately. Raises NetError."""


class InterfaceAddress(Record):
    """An address of a network interface that is up."""

    interface: str
    ip: str
    is_loopback: bool
    is_default_route: bool = False
    prefix_length: int = 0
    """The prefix length of the address's network, or 0 if unknown."""


class Interfaces(Protocol):
    """This host's network interfaces."""

    def addresses(self) -> list[InterfaceAddress]: ...

    def has_address(self, ip: str) -> bool | None:
        """Return whether an address is on this host now, or None if that is unknown. This call is cheap."""


class Worker(Protocol):
    """A single thread that runs jobs in submission order."""

    def __call__[T](self, function: Callable[[], T]) -> Awaitable[T]:
        """Run `function` on the thread and propagate its exceptions. The simulator runs it on the loop after a random
        delay.

        Waits if the bounded queue is full. A cancelled caller stops waiting, but work that has started runs to
        completion.
        """

    async def close(self) -> None:
        """Finish the submitted jobs, then stop the thread. Safe to call twice."""


class Blocking(Protocol):
    """Runs work that would block the loop (fsync, SQLite, lookups). Direct calls share one thread."""

    def __call__[T](self, function: Callable[[], T]) -> Awaitable[T]:
        """Run `function` on the shared thread, like `Worker.__call__`. Not for work that can take seconds."""

    def worker(self, name: str, *, queue_max: int = 64, may_abandon: bool = False) -> Worker:
        """Return a dedicated thread for a component whose work must run in order without waiting for others.

        With `may_abandon`, closing it waits only briefly. That is for files that may be on a share that hangs, and
        only for jobs that are safe to interrupt at any point.
        """

    async def close(self) -> None:
        """Close the shared thread and every worker."""


class ProcessStats(Record):
    """Statistics of this process. `heap_objects` counts allocator blocks; `tasks` counts asyncio tasks."""

    resident_bytes: int = 0
    heap_objects: int = 0
    freed_objects: int = 0
    gc_runs: int = 0
    gc_pause_ns: int = 0
    gc_pauses_ns: tuple[int, ...] = ()
    """The most recent garbage collection pauses since the previous query."""
    tasks: int = 0


class Host(Protocol):
    """Information about the current process."""

    def process(self) -> ProcessStats:
        """Return the current statistics of this process. This call is cheap."""

    def resources(self) -> dict[str, float]:
        """Return the known values of Prometheus's standard process metrics, by name without `process_`."""

    def can_accept_clients(self) -> bool:
        """Return whether enough file descriptors are free to accept more clients."""

    def close(self) -> None:
        """Stop observing the process."""


class NoHost:
    """The `Host` of a simulated process, which has no statistics."""

    def process(self) -> ProcessStats:
        return ProcessStats()

    def resources(self) -> dict[str, float]:
        return {}

    def can_accept_clients(self) -> bool:
        return True

    def close(self) -> None:
        """Do nothing: there is nothing to stop."""


class KeptSockets:
    """Carries the sockets of `Env.user_net` through a restart. This base class, as used in simulations, keeps none."""

    async def start_keeping(self, path: str, ports: Collection[int], lifetime_s: float) -> None:
        """Arrange that these ports stay open for `lifetime_s`, or until they are inherited. Raises OSError."""

    def can_keep(self, transport: asyncio.BaseTransport) -> bool:
        """Return whether a connection can pass to the next process."""
        return False

    def keep(self, transport: asyncio.BaseTransport) -> None:
        """Keep a connection open although its transport closes. Requires `can_keep`."""

    def pause_datagrams(self) -> None:
        """Leave further datagrams for the next process. Responses can still be sent."""

    def pass_on(self) -> None:
        """Hand over everything that was kept. Raises OSError."""

    def reserve(self, streams: Sequence[Address], datagrams: Sequence[Address]) -> None:
        """Open ports that are not served yet, so that their callers wait instead of being refused."""

    async def inherit(self, path: str) -> None:
        """Take the previous process's sockets. Listening at the same address then uses them. Raises OSError."""

    def accept_waiting(self, ports: Collection[int]) -> None:
        """Take the connections that have queued up at these reserved or inherited ports, for `serve_connections`."""

    async def serve_connections(
        self, factory: Callable[[], asyncio.BaseProtocol], port: int, *, is_plain: bool
    ) -> None:
        """Serve the connections that waited for the listeners on `port`. Kept ones need a port that `is_plain`."""

    def close_unused(self) -> None:
        """Close the sockets that are neither served nor handed over."""


class Env(Record):
    """The bundle of interfaces through which an agent accesses the operating system.

    `app` receives it and passes each component only the parts that it needs.
    """

    clock: Clock
    random: random.Random
    token_bytes: Callable[[int], bytes]
    net: Net
    """The network for cluster-internal connections."""
    user_net: Net
    """The network for clients and user definitions (checks, watches, metrics). Leaves descriptors free for `net`."""
    files: Files
    process: Process
    resolver: Resolver
    """The resolver for cluster-internal names."""
    user_resolver: Resolver
    """The resolver for names in user definitions. It is separate so that stalled lookups cannot block `resolver`."""
    interfaces: Interfaces
    blocking: Blocking
    environ: dict[str, str]
    hostname: str
    host: Host = field(default_factory=NoHost)
    memory: AgentMemory = field(default_factory=AgentMemory)
    kept_sockets: KeptSockets = field(default_factory=KeptSockets)

    def uuid(self) -> str:
        """Return a random lowercase UUID from the operating system's random source."""
        return format_uuid(self.token_bytes(16))


def format_uuid(data: bytes) -> str:
    """Format 16 bytes as a lowercase version 4 UUID."""
    raw = bytearray(data)
    raw[6] = raw[6] & 0x0F | 0x40
    raw[8] = raw[8] & 0x3F | 0x80
    text = raw.hex()
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"


# --- asyncio streams over any Net -----------------------------------------------------------------------------

IPV4_MAPPED_PREFIX = "::ffff:"
STREAM_BUFFER_BYTES = 256 * 1024

StreamHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Writer(asyncio.StreamWriter):
    """A writer whose `write` never raises on a closed connection. On every event loop, `drain` reports the error.

    Unlike asyncio, uvloop raises RuntimeError as soon as it has read the peer's reset. The reader's task may not have
    run yet, so callers cannot check for this beforehand.
    """

    def __init__(
        self,
        transport: asyncio.WriteTransport,
        protocol: asyncio.BaseProtocol,
        reader: asyncio.StreamReader | None,
        loop: asyncio.AbstractEventLoop,
        *,
        original_writer: asyncio.StreamWriter | None = None,
    ) -> None:
        """Wrap the transport, keeping a reference to the original writer `original_writer`.

        A writer that is garbage collected closes its connection.
        """
        super().__init__(transport, protocol, reader, loop)
        self._original_writer = original_writer

    def __del__(self, warnings: object = None) -> None:
        """Do nothing. The owner closes the writer, and an unclosed transport emits its own warning."""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Write data to the stream, without raising if the connection is closed."""
        try:
            super().write(data)
        except RuntimeError:
            if not self.transport.is_closing():
                raise

    def writelines(self, data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Write several buffers to the stream, without raising if the connection is closed."""
        self.write(b"".join(data))


def as_ipv4(host: str) -> str:
    """Convert an IPv4-mapped IPv6 address (`::ffff:127.0.0.1`) to IPv4, as Go does. Return others unchanged."""
    return host.removeprefix(IPV4_MAPPED_PREFIX) if "." in host else host


def peer_address(connection: asyncio.BaseTransport | asyncio.StreamWriter) -> Address:
    """Return the peer's address, or ("", 0) if it has none or has disconnected."""
    name = connection.get_extra_info("peername")
    if not isinstance(name, tuple):
        return "", 0
    return as_ipv4(str(name[0])), int(name[1])


class StreamProtocol(asyncio.StreamReaderProtocol):
    """A stream protocol that never logs a connection reset as an unretrieved exception.

    The base class retrieves it in its finalizer, which is too late if the collector finalizes the future first.
    """

    _closed: asyncio.Future[None]

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if not self._closed.cancelled():
            self._closed.exception()


async def open_stream(
    net: Net,
    host: str,
    port: int,
    *,
    local_host: str | None = None,
    timeout_s: float = 10.0,
    limit: int = STREAM_BUFFER_BYTES,
    kind: type[asyncio.StreamReader] = asyncio.StreamReader,
    tls: ssl.SSLContext | None = None,
    server_name: str | None = None,
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect and return asyncio streams, with a reader of type `kind`. Raises the errors of `Net.connect`."""
    loop = asyncio.get_running_loop()
    reader = kind(limit=limit, loop=loop)
    transport, protocol = await net.connect(
        lambda: StreamProtocol(reader, loop=loop),
        host,
        port,
        local_host=local_host,
        timeout_s=timeout_s,
        tls=tls,
        server_name=server_name,
    )
    return reader, Writer(transport, protocol, reader, loop)


def stream_protocol(
    on_connect: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None] | None],
    reader: asyncio.StreamReader,
    kind: type[asyncio.StreamReaderProtocol] = StreamProtocol,
) -> asyncio.BaseProtocol:
    """Return a protocol for `Net.listen` that calls `connected(reader, writer)`, in a task if it is a coroutine."""
    loop = asyncio.get_running_loop()

    def with_writer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Awaitable[None] | None:
        transport = writer.transport
        return on_connect(reader, Writer(transport, transport.get_protocol(), reader, loop, original_writer=writer))

    return kind(reader, with_writer, loop=loop)


async def serve_streams(
    net: Net, handler: StreamHandler, host: str, port: int, *, limit: int = STREAM_BUFFER_BYTES
) -> Listener:
    """Listen and call `handler(reader, writer)` in a task per connection. The handler must close the writer."""
    return await net.listen(lambda: stream_protocol(handler, asyncio.StreamReader(limit=limit)), host, port)
