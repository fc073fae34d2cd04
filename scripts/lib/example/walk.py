"""An automated walk-through of the example cluster: one server, three servers, a client and a stopped leader.

Each step is labeled with its section number and retried until its timeout. It is reported as held, or as NOT HELD with
the reason. The backend determines where the agents run. Run it with `scripts/cluster --check [--docker]`.
"""

from __future__ import annotations

import re

from scripts.lib.example import console as p
from scripts.lib.example.backend import PATIENCE_S, http
from scripts.lib.example.leader_stop import stop_the_leader
from scripts.lib.example.probe import CLIENT, KEY, SERVERS, VALUE, Probe


class Walk(Probe):
    """Runs the walk-through's steps on one backend."""

    def run(self) -> int:
        """Run all sections and return the exit code. All agents are stopped afterwards, even on failure."""
        print(f"the example cluster, {self.at.title}", flush=True)
        try:
            self.one_server()
            self.three_servers()
            self.client()
            for signal in ("TERM", "INT"):
                stop_the_leader(self, signal)
            self.kill_a_server()
            self.end()
        finally:
            self.at.close()
        return self.report.summary()

    # --- parts ------------------------------------------------------------------------------------------------

    def one_server(self) -> None:
        """Check a single server (section 1)."""
        backend, name = self.at, "node1"
        backend.start(name, ["-server", "-bootstrap"], publish=["dns"])
        warning = r"^==> WARNING: Bootstrap mode enabled! Do not enable unless necessary$"
        screen = p.banner(name, server=True, bootstrap=True, ports=backend.ports, opening=p.STARTING)
        self.console("1 banner of one server", name, screen)
        self.console("1 bootstrap warning", name, [warning])
        self.console(
            "1 log of one server, in order", name, p.single_server_patterns(name, backend.ip(name), backend.ports)
        )
        late_patterns: list[p.Pattern] = [
            (p.joined_pattern(name), p.info(r"agent: Synced (service 'consul'|node info)")),
        ]
        self.console("1 member alive, node synced", name, late_patterns)
        published_ports = {f"0.0.0.0:{backend.public.dns}->53/udp", "53/tcp", "8400/tcp", "8500/tcp"}
        self.row("1 docker ps", name, '"/bin/start -server', published_ports)

        def node_answer() -> None:
            answer = self.dig(name, f"{name}.node.consul")
            assert answer.status == "NOERROR" and {"qr", "aa", "rd"} <= answer.flags, f"{answer}"
            assert [(r.name, r.type, r.ttl, r.data) for r in answer.answers] == [
                (f"{name}.node.consul.", "A", 0, backend.ip(name))
            ], f"{answer}"

        def service_answers() -> None:
            assert self.dig(name, "consul.service.consul").data() == [backend.ip(name)]
            answer = self.dig(name, "consul.service.consul", "SRV")
            assert answer.data() == [f"1 1 {backend.ports.server} {name}.node.dc1.consul."], f"{answer}"
            assert (f"{name}.node.dc1.consul.", backend.ip(name)) in [(r.name, r.data) for r in answer.additional], (
                f"{answer}"
            )

        self.soon(f"1 dig {name}.node.consul", node_answer)
        self.soon("1 dig consul.service.consul, A and SRV", service_answers)

        def members() -> None:
            table = self.members(name)
            assert table == {name: ("alive", "server")}, f"{table}"

        self.soon("1 consul members", members)
        stopped = backend.stop(name, "INT")
        self.report.step(f"1 Ctrl-C ends it in order ({stopped.seconds:.1f} s)", lambda: self.exited_cleanly(stopped))
        backend.remove(name)

    def three_servers(self) -> None:
        """Check a three-server cluster (section 2)."""
        backend = self.at
        backend.start("server1", ["-server", "-bootstrap-expect", "3"])
        first = p.banner("server1", server=True, bootstrap=False, ports=backend.ports)
        self.console("2 banner of server1", "server1", first)
        join = backend.ip("server1")
        for name in SERVERS[1:]:
            backend.start(name, ["-server", "-join", join])
        expect = r"^==> WARNING: Expect Mode enabled, expecting 3 servers$"
        self.console("2 expect warning", "server1", [expect])
        ip = {name: re.escape(backend.ip(name)) for name in SERVERS}
        port = backend.ports.server
        peers_pattern = " ".join([rf"{p.IP}:{port}"] * 3)
        arrivals: list[p.Pattern] = [
            pattern
            for name in SERVERS[1:]
            for pattern in (
                p.info(rf"serf: EventMemberJoin: {name} {ip[name]}"),
                p.info(rf"consul: adding server {name} \(Addr: {ip[name]}:{port}\) \(DC: dc1\)"),
            )
        ]
        self.console("2 server1 sees server2 and server3", "server1", [tuple(map(str, arrivals))])
        bootstrap: list[p.Pattern] = [p.info(rf"consul: Attempting bootstrap with nodes: \[{peers_pattern}\]")]
        self.console("2 server1 makes the cluster", "server1", bootstrap)
        for name in SERVERS[1:]:
            screen: list[p.Pattern] = [
                r"^==> Joining cluster\.\.\.$",
                r"^    Join completed\. Synced with 1 initial agents$",
                *p.banner(name, server=True, bootstrap=False, ports=backend.ports),
                p.info(rf"agent: \(LAN\) joining: \[{ip['server1']}\]"),
                p.info(r"agent: \(LAN\) joined: 1 Err: <nil>"),
                p.info(r"consul: New leader elected: server\d"),
            ]
            self.console(f"2 console of {name}", name, screen)
        leader = self._find_leader()
        followers = [name for name in SERVERS if name != leader]
        lead = p.leader_patterns(leader, backend.ip(leader), backend.ports, [backend.ip(name) for name in followers])
        self.console(f"2 {leader} is elected by two votes and replicates to both others", leader, *lead)
        alive: list[p.Pattern] = [tuple(p.joined_pattern(name) for name in SERVERS)]
        self.console("2 all three are put into the catalog", leader, alive)
        for name in SERVERS:
            self.row(f"2 docker ps {name}", name, '"/bin/start -server', {"53/tcp", "53/udp", "8400/tcp", "8500/tcp"})

    def _find_leader(self) -> str:
        """Return the server that reports itself as leader. If none does, return server1 and let the steps fail."""
        pattern = p.info(r"consul: cluster leadership acquired")
        return next((name for name in SERVERS if not p.missing(self.at.console(name), [pattern])), "server1")

    def client(self) -> None:
        """Add a client agent and check it (section 3)."""
        backend = self.at
        backend.start(CLIENT, ["-join", backend.ip("server1")], publish=["rpc", "http", "dns"])
        screen = p.banner(CLIENT, server=False, bootstrap=False, ports=backend.ports)
        self.console("3 banner of the client", CLIENT, screen)
        names = (*SERVERS, CLIENT)
        join_patterns: list[p.Pattern] = [
            tuple(p.info(rf"serf: EventMemberJoin: {n} {re.escape(backend.ip(n))}") for n in names)
        ]
        self.console("3 the client sees all four members", CLIENT, join_patterns)
        server_patterns: list[p.Pattern] = [
            tuple(
                p.info(rf"consul: adding server {n} \(Addr: {re.escape(self.address(n))}\) \(DC: dc1\)")
                for n in SERVERS
            )
        ]
        self.console("3 the client finds the three servers", CLIENT, server_patterns)
        public = backend.public
        published_ports = {f"0.0.0.0:{public.rpc}->8400/tcp", f"0.0.0.0:{public.http}->8500/tcp",
                     f"0.0.0.0:{public.dns}->53/udp", "53/tcp"}  # fmt: skip
        self.row("3 docker ps", CLIENT, '"/bin/start -join', published_ports)

        def status() -> None:
            peers = self.peers()
            assert peers == {self.address(name) for name in SERVERS}, f"peers are {sorted(peers)}"
            self.leader()

        self.soon("3 three peers, one of them leads", status)
        self.soon("3 catalog has the four nodes", lambda: self._assert_equal(self.nodes(), sorted(names)))
        table = dict.fromkeys(SERVERS, ("alive", "server")) | {CLIENT: ("alive", "client")}
        self.soon("3 consul members", lambda: self._assert_equal(self.members(CLIENT), table))
        self.soon(
            "3 dig server1.node.consul",
            lambda: self._assert_equal(self.dig(CLIENT, "server1.node.consul").data(), [backend.ip("server1")]),
        )
        self.soon(
            "3 dig consul.service.consul gives three addresses",
            lambda: self._assert_equal(
                sorted(self.dig(CLIENT, "consul.service.consul").data()), sorted(backend.ip(name) for name in SERVERS)
            ),
        )
        self.soon("3 the legacy RPC answers", self._handshake)

        def write() -> None:
            host, port = backend.outside(CLIENT), public.http
            assert http(host, port, f"/v1/kv/{KEY}", method="PUT", body=VALUE) is True, "PUT is not true"

        self.soon("3 a key is written through the client", write)

    @staticmethod
    def _assert_equal(actual: object, expected: object) -> None:
        assert actual == expected, f"it is {actual}, not {expected}"

    def _handshake(self) -> None:
        """Check the msgpack RPC handshake: {Command: handshake, Seq: 7} {Version: 1} -> {Seq: 7, Error: ""}."""
        import socket

        with socket.create_connection((self.at.outside(CLIENT), self.at.public.rpc), timeout=PATIENCE_S) as stream:
            stream.sendall(b"\x82\xa7Command\xa9handshake\xa3Seq\x07\x81\xa7Version\x01")
            answer = stream.recv(4096)
        assert b"Seq\x07" in answer and b"Error\xa0" in answer, f"answer is {answer!r}"

    def kill_a_server(self) -> None:
        """Kill one of the three servers, and check how the cluster reacts."""
        leader = self.leader()
        victim = next(name for name in SERVERS if name != leader)
        self.at.kill(victim)

        def failed() -> None:
            self._assert_equal(self.members(leader).get(victim), ("failed", "server"))
            checks = http(self.at.outside(CLIENT), self.at.public.http, f"/v1/health/node/{victim}")
            self._assert_equal([check["Status"] for check in checks if check["CheckID"] == "serfHealth"], ["critical"])

        self.soon(f"4 {victim} is killed: member failed, serfHealth critical", failed)

        def goes_on() -> None:
            assert self.leader() == leader, f"leader is now {self.leader()}"
            self.kept()

        self.soon("4 the leader stays, the key is still there", goes_on)

    def end(self) -> None:
        """Make all agents leave: first the client, then the servers one by one."""
        running = [CLIENT, *(name for name in SERVERS if name in self.at.running())]
        for name in running:
            stopped = self.at.stop(name, "TERM")
            self.report.step(f"4 at last {name} leaves ({stopped.seconds:.1f} s)", lambda: self.exited_cleanly(stopped))  # noqa: B023
