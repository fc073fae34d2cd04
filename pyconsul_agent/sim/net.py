"""The simulated network between hosts, whose links can have latency and packet loss or be cut entirely.

Cuts are directional: `cut("10.0.0.1", "10.0.0.2", one_way=True)` drops traffic from the first host to the second.
Across a cut, datagrams are lost, dials hang until they time out, and connections stall until `heal()`.
"""

from __future__ import annotations

import asyncio
import contextvars
import hashlib
import random
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from pyconsul_agent.env.base import Address
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.sim.datagram import SimDatagrams
from pyconsul_agent.sim.disk import SimDisk
from pyconsul_agent.sim.host import WILDCARD_IPS, SimHost, is_loopback
from pyconsul_agent.sim.host_net import SimNet
from pyconsul_agent.sim.listener import BACKLOG_MAX, SimListener
from pyconsul_agent.sim.loop import SimLoop
from pyconsul_agent.sim.owner import Owner, is_dead
from pyconsul_agent.sim.slow_line import SEGMENT_BYTES, SlowLine
from pyconsul_agent.sim.stream import RST, SEGMENT_BYTES_MAX, SimTransport, connect_transports

SYN_RETRY_S = (0.0, 1.0, 3.0, 7.0, 15.0, 31.0)
LOOPBACK_LATENCY_S = 0.00003
DATAGRAM_BYTES_MAX = 65507


class LinkOptions(Record):
    """Settings for one direction of a link. Latencies are in seconds, and fault rates are probabilities."""

    latency_s: float = 0.0005  # median of a log-normal distribution
    latency_sigma: float = 0.3
    latency_s_max: float = 0.05
    spike: float = 0.0
    spike_s_max: float = 5.0
    loss: float = 0.0  # datagrams only, like the next three
    duplicate: float = 0.0
    reorder: float = 0.0
    mtu_bytes: int = DATAGRAM_BYTES_MAX  # larger datagrams are dropped
    segment_bytes_max: int = SEGMENT_BYTES_MAX  # streams: largest piece delivered at once; 1 is byte by byte
    dead_after_s: float = 150.0  # streams: keep-alive closes the connection after a cut of this length


class SimNetwork:
    """All hosts and the links between them."""

    def __init__(
        self,
        loop: SimLoop,
        rng: random.Random,
        *,
        draw: Callable[[str], random.Random] | None = None,
        link: LinkOptions | None = None,
    ) -> None:
        self.loop = loop
        self.rng = rng
        self.link = link or LinkOptions()
        self._make_rng = draw or random.Random
        self.crash_reset_probability = 0.5
        """How often a killed process's connections end by RST rather than FIN."""
        self.names: dict[str, list[str]] = {}
        """The DNS records that `Resolver.resolve` returns, keyed by host name."""
        self.silent_names: set[str] = set()
        """Host names whose DNS lookups time out."""
        self.hosts: dict[str, SimHost] = {}
        self._hosts_by_ip: dict[str, SimHost] = {}
        self.groups: dict[Address, list[SimDatagrams]] = {}
        """The sockets subscribed to each multicast group. All hosts are on the same network segment."""
        self._links: dict[tuple[str, str], LinkOptions] = {}
        self._cut_links: dict[tuple[str, str], None] = {}
        self._blocked_ports: dict[tuple[str, str, int], None] = {}
        self.stalled_ends: set[SimTransport] = set()
        self._partition_by_host: dict[str, int] = {}
        self._transports: dict[SimTransport, float | None] = {}  # maps to the time when the path broke, if it has
        self._context = contextvars.Context()
        self._digest = hashlib.sha256()
        self.delivery_count = 0

    # --- hosts and faults -------------------------------------------------------------------------------------------

    def add_host(self, ip: str, *more_ips: str, name: str | None = None, disk: SimDisk | None = None) -> SimHost:
        """Add a machine that is reachable at each of the given addresses."""
        name = name or ip
        ips = (ip, *more_ips)
        if name in self.hosts or any(host_ip in self._hosts_by_ip for host_ip in ips):
            raise ValueError(f"host {name} exists")
        host = SimHost(name, ips, disk or SimDisk(self._make_rng(f"disk/{name}")))
        self.hosts[name] = host
        for host_ip in ips:
            self._hosts_by_ip[host_ip] = host
        return host

    def find(self, host: str | SimHost) -> SimHost:
        """Return the host with this name or address, creating it if necessary."""
        if isinstance(host, SimHost):
            return host
        known_host = self.hosts.get(host) or self._hosts_by_ip.get(host)
        return known_host if known_host is not None else self.add_host(host)

    def host(self, ip: str | SimHost) -> SimNet:
        """Return the `Net` for the host with this address."""
        return SimNet(self, self.find(ip))

    def move_host(self, host: str | SimHost, *ips: str) -> None:
        """Change a machine's addresses. Kill its processes first, because open connections keep the old addresses."""
        machine = self.find(host)
        for ip in ips:
            if self._hosts_by_ip.get(ip, machine) is not machine:
                raise ValueError(f"address {ip} is taken by {self._hosts_by_ip[ip].name}")
        self.move_hosts({machine.name: ips})

    def move_hosts(self, ips_by_host: Mapping[str, Sequence[str]]) -> None:
        """Change the addresses of several machines atomically, which allows them to swap addresses."""
        machines = {self.find(name): ips for name, ips in ips_by_host.items()}
        for machine in machines:
            for ip in machine.ips:
                del self._hosts_by_ip[ip]
        for machine, ips in machines.items():
            machine.ips = list(ips)
            for ip in ips:
                if ip in self._hosts_by_ip:
                    raise ValueError(f"address {ip} is taken by {self._hosts_by_ip[ip].name}")
                self._hosts_by_ip[ip] = machine

    def set_link(self, a: str | SimHost, b: str | SimHost, *, one_way: bool = False, **changes: Any) -> None:
        """Change fields of the `LinkOptions` between two hosts."""
        a, b = self.find(a).name, self.find(b).name
        directions = ((a, b),) if one_way else ((a, b), (b, a))
        for pair in directions:
            self._links[pair] = replace(self._links.get(pair, self.link), **changes)

    def slow_down(self, host: str | SimHost, *, bytes_per_s: float, queue_s: float) -> None:
        """Put a machine behind a line that has this rate and queue in each direction."""
        machine = self.find(host)
        machine.uplink = SlowLine(bytes_per_s, queue_s)
        machine.downlink = SlowLine(bytes_per_s, queue_s)

    def cut(self, a: str | SimHost, b: str | SimHost, *, one_way: bool = False) -> None:
        """Drop all traffic from `a` to `b`, and also from `b` to `a` unless `one_way` is set."""
        a, b = self.find(a).name, self.find(b).name
        self._cut_links[a, b] = None
        if not one_way:
            self._cut_links[b, a] = None
        self.changed()

    def uncut(self, a: str | SimHost, b: str | SimHost) -> None:
        """Undo `cut` in both directions."""
        a, b = self.find(a).name, self.find(b).name
        self._cut_links.pop((a, b), None)
        self._cut_links.pop((b, a), None)
        self.changed()

    def block_port(self, a: str | SimHost, b: str | SimHost, port: int, *, include_established: bool = True) -> None:
        """Drop new TCP connections from `a` to a port on `b`, as a firewall would.

        With `include_established`, existing connections are also reset.
        """
        source = self.find(a)
        target = self.find(b)
        self._blocked_ports[source.name, target.name, port] = None
        if include_established:
            self.reset_connections(source, target, port)

    def unblock_port(self, a: str | SimHost, b: str | SimHost, port: int) -> None:
        """Undo `block_port`, if the port is blocked."""
        self._blocked_ports.pop((self.find(a).name, self.find(b).name, port), None)
        self.changed()

    def reset_connections(self, a: str | SimHost, b: str | SimHost, port: int) -> None:
        """Reset the connections that `a` has now to a port on `b`, at both ends."""
        for end in self._connection_ends(self.find(a), self.find(b), port):
            self.call_later(0.0, end.receive, RST)

    def stall_connections(self, a: str | SimHost, b: str | SimHost, port: int) -> None:
        """Silently drop the packets of the connections that `a` has now to a port on `b`."""
        self.stalled_ends.update(self._connection_ends(self.find(a), self.find(b), port))

    def _connection_ends(self, source: SimHost, target: SimHost, port: int) -> list[SimTransport]:
        ends = []
        for transport in self._transports:
            peer_transport = transport.pipe.receiver
            if transport.host is source and peer_transport.host is target and transport.peer[1] == port:
                ends += [transport, peer_transport]
        return ends

    def partition(self, groups: Iterable[Iterable[str | SimHost]]) -> None:
        """Partition the network so that hosts can reach only their own group. Unlisted hosts form one more group."""
        self._partition_by_host = {self.find(host).name: n for n, group in enumerate(groups) for host in group}
        self.changed()

    def heal(self) -> None:
        """Undo all cuts, blocked ports, stalls and partitions."""
        self._blocked_ports.clear()
        self.stalled_ends.clear()
        self._cut_links.clear()
        self._partition_by_host.clear()
        self.changed()

    def set_up(self, host: str | SimHost, is_up: bool) -> None:
        """Plug a machine into the network or pull its cable."""
        self.find(host).up = is_up
        self.changed()

    def reaches(self, a: SimHost, b: SimHost) -> bool:
        """Return whether a packet from `a` can currently reach `b`."""
        if a is b:
            return a.up
        if not (a.up and b.up) or (a.name, b.name) in self._cut_links:
            return False
        return not self._partition_by_host or self._partition_by_host.get(a.name, -1) == self._partition_by_host.get(
            b.name, -1
        )

    def changed(self) -> None:
        """Handle a topology change by resuming stalled connections and starting timeouts for newly broken ones."""
        now = self.loop.time()
        for transport, broken_since in list(self._transports.items()):
            peer_transport = transport.pipe.receiver
            path_ok = self.reaches(transport.host, peer_transport.host) and self.reaches(
                peer_transport.host, transport.host
            )
            if path_ok:
                self._transports[transport] = None
                if peer_transport.pipe.abandoned:  # a keep-alive probe discovers that the peer is gone
                    self.call_later(
                        self.latency(transport.host, peer_transport.host), self._respond_for_dead_peer, transport
                    )
            elif broken_since is None:
                self._transports[transport] = now
                wait = self.options(transport.host, peer_transport.host).dead_after_s
                self.call_later(wait, self._time_out_connection, transport, now)
            transport.pipe.retry()
            transport.incoming.retry()

    def _respond_for_dead_peer(self, transport: SimTransport) -> None:
        peer_transport = transport.pipe.receiver
        if not transport.gone and self.reaches(peer_transport.host, transport.host):
            transport.receive(RST)

    def _time_out_connection(self, transport: SimTransport, broken_since: float) -> None:
        if self._transports.get(transport) == broken_since:
            transport.fail(TimeoutError(110, "connection timed out"))

    # --- links --------------------------------------------------------------------------------------------------------

    def options(self, a: SimHost, b: SimHost) -> LinkOptions:
        return self._links.get((a.name, b.name), self.link)

    def latency(self, a: SimHost, b: SimHost, size: int = 0) -> float:
        """Return a random latency, in seconds, for the next packet or `size` bytes from `a` to `b`."""
        if a is b:
            return LOOPBACK_LATENCY_S * (1 + self.rng.random())
        delay_s = self._travel_time_s(self.options(a, b))
        for line in (a.uplink, b.downlink):
            if line is not None:
                delay_s += line.enqueue(size, self.loop.time())
        return delay_s

    def _travel_time_s(self, link: LinkOptions) -> float:
        if link.spike and self.rng.random() < link.spike:
            return self.rng.uniform(link.latency_s, link.spike_s_max)
        return min(link.latency_s * self.rng.lognormvariate(0, link.latency_sigma), link.latency_s_max)

    def segment_bytes(self, a: SimHost, b: SimHost) -> int:
        """Return the size of the next TCP segment from `a` to `b`."""
        segment_bytes_max = SEGMENT_BYTES_MAX if a is b else self.options(a, b).segment_bytes_max
        if a is not b and (a.uplink or b.downlink):
            return min(segment_bytes_max, SEGMENT_BYTES)
        if segment_bytes_max >= SEGMENT_BYTES_MAX:
            return segment_bytes_max
        return self.rng.randint(1, segment_bytes_max)

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any) -> None:
        """Schedule a network event that does not belong to any process."""
        self.loop.call_in_order(self.loop.time() + delay, callback, *args, context=self._context)

    def record(self, kind: str, source: Address, target: Address, data: bytes) -> None:
        """Add a network delivery to the simulation's digest."""
        self.delivery_count += 1
        line = f"{kind} {source[0]}:{source[1]} {target[0]}:{target[1]} {len(data)} "
        self._digest.update(line.encode() + struct.pack("<d", self.loop.time()) + data)

    def digest(self) -> bytes:
        """Return the SHA-256 digest of all deliveries so far."""
        return self._digest.digest()

    # --- datagrams ----------------------------------------------------------------------------------------------------

    def send_datagram(self, socket: SimDatagrams, data: bytes, destination: Address) -> None:
        if destination in self.groups:
            for member in self.groups[destination]:
                if self.reaches(socket.host, member.host):
                    delay = self.latency(socket.host, member.host)
                    self.call_later(delay, self._deliver_to_group, member, data, socket.local, destination)
            return
        source = socket.host
        target = self._target_host(socket.host, destination[0])
        ip = socket.local[0] if socket.local[0] not in WILDCARD_IPS else source.source_ip(destination[0])
        if target is None or not self.reaches(source, target) or len(data) > DATAGRAM_BYTES_MAX:
            return
        link = self.options(source, target)
        copies = 1
        if source is not target:
            if len(data) > link.mtu_bytes or (link.loss and self.rng.random() < link.loss):
                return
            copies += bool(link.duplicate and self.rng.random() < link.duplicate)
        for _ in range(copies):
            delay = self.latency(source, target)
            if link.reorder and source is not target and self.rng.random() < link.reorder:
                delay += self.rng.uniform(0, 10 * link.latency_s)
            self.call_later(delay, self._deliver_datagram, source, target, data, (ip, socket.local[1]), destination)

    def _deliver_datagram(
        self, source: SimHost, target: SimHost, data: bytes, from_: Address, destination: Address
    ) -> None:
        if not self.reaches(source, target):
            return
        for ip in (destination[0], *WILDCARD_IPS):
            socket = target.datagrams.get((ip, destination[1]))
            if socket is not None:
                self.record("udp", from_, destination, data)
                socket.arrive(data, from_)
                return

    def _deliver_to_group(self, member: SimDatagrams, data: bytes, from_: Address, destination: Address) -> None:
        if member in self.groups[destination]:
            self.record("udp", from_, destination, data)
            member.arrive(data, from_)

    def _target_host(self, source: SimHost, ip: str) -> SimHost | None:
        return source if is_loopback(ip) else self._hosts_by_ip.get(ip)

    # --- streams ------------------------------------------------------------------------------------------------------

    def dial(self, client: SimTransport, outcome: asyncio.Future[None], attempt: int = 0) -> None:
        """Send a SYN for `client`, retransmitting it until `outcome` is done."""
        if outcome.done() or client.joined or attempt >= len(SYN_RETRY_S) or is_dead(client.owner):
            return
        target = self._target_host(client.host, client.peer[0])
        if target is not None and self.reaches(client.host, target):
            self.call_later(self.latency(client.host, target), self._on_syn, client, target, outcome)
        if attempt + 1 < len(SYN_RETRY_S):
            wait = SYN_RETRY_S[attempt + 1] - SYN_RETRY_S[attempt]
            self.call_later(wait, self.dial, client, outcome, attempt + 1)

    def _on_syn(self, client: SimTransport, target: SimHost, outcome: asyncio.Future[None]) -> None:
        source = client.host
        ip, port = client.peer
        if outcome.done() or client.joined or is_dead(client.owner):
            return
        if not (self.reaches(source, target) and self.reaches(target, source)):
            return
        if (source.name, target.name, port) in self._blocked_ports:
            return
        bound_listeners = [
            target.listeners[bound_ip, port] for bound_ip in (ip, *WILDCARD_IPS) if (bound_ip, port) in target.listeners
        ]
        if bound_listeners:
            if bound_listeners[0].backlog >= BACKLOG_MAX:
                return
            self.establish(client, bound_listeners[0])
        self.record("syn", client.local, client.peer, b"")
        self.call_later(self.latency(target, source), self._on_syn_response, client, outcome)

    def establish(self, client: SimTransport, listener: SimListener) -> None:
        """Create the server side of a connection and queue it for the listening process."""
        server = listener.create_server_transport(client.peer, client.local, client.kind)
        connect_transports(self, client, server)
        self._transports[client] = None
        self._transports[server] = None
        listener.accept(server)

    def _on_syn_response(self, client: SimTransport, outcome: asyncio.Future[None]) -> None:
        if outcome.done():  # the dialer gave up and has already reset the connection
            return
        if client.joined:
            outcome.set_result(None)
        else:
            outcome.set_exception(ConnectionRefusedError(111, "connection refused"))

    # --- bookkeeping --------------------------------------------------------------------------------------------------

    def forget(self, transport: SimTransport) -> None:
        self._transports.pop(transport, None)

    def sockets_of(self, owner: Owner | None) -> list[SimTransport | SimListener | SimDatagrams]:
        """Return a process's open sockets, or the scenario's own sockets if `owner` is None."""
        sockets: list[SimTransport | SimListener | SimDatagrams] = []
        for host in self.hosts.values():
            sockets += [*host.listeners.values(), *host.unix.values(), *host.datagrams.values()]
        sockets += self._transports
        for members in self.groups.values():
            sockets += members
        return [socket for socket in sockets if socket.owner is owner]

    def forget_listener(self, listener: SimListener) -> None:
        bound_listeners = listener.host.unix if listener.local[1] < 0 else listener.host.listeners
        for key in [key for key, bound_listener in bound_listeners.items() if bound_listener is listener]:
            del bound_listeners[key]  # type: ignore[arg-type]

    def forget_datagrams(self, socket: SimDatagrams) -> None:
        if socket in self.groups.get(socket.local, ()):
            self.groups[socket.local].remove(socket)
        else:
            socket.host.datagrams.pop(socket.local, None)

    def kill_owner(self, owner: Owner, *, power_loss: bool = False) -> None:
        """Close a dead process's sockets, as its operating system would. After a power loss, peers are not notified."""
        for socket in self.sockets_of(owner):
            if isinstance(socket, SimTransport):
                sends_reset = None if power_loss else self.rng.random() < self.crash_reset_probability
                socket.kill(reset=sends_reset)
            else:
                socket.kill()
