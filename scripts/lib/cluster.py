"""Runs the example cluster for scripts/cluster."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict, deque
from functools import partial
from pathlib import Path

from pyconsul_agent.env.embedded.loopback import can_listen_on
from scripts.lib.host.environments import NoEnvironment, environment

ROOT = Path(__file__).resolve().parents[2]
ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
COLORS = {"server1": 36, "server2": 33, "server3": 35, "client1": 32}
LAST_LINES = 10
"""The number of log lines to show for each agent when the cluster fails."""
LEAVE_S = 9.0
"""The total time allowed for all agents to leave."""
QUICK_LEAVE = ('-hcl=performance { leave_drain_time = "200ms" }', "-serf-wan-port=-1")
"""Flags that speed up leaving. The example has no requests to drain and no other datacenter to notify."""


class Screen:
    """Prints this script's messages and, with `verbose`, the logs of all agents."""

    def __init__(self, *, verbose: bool) -> None:
        self._verbose = verbose
        self._last: dict[str, deque[str]] = defaultdict(lambda: deque(maxlen=LAST_LINES))
        self._lock = threading.Lock()
        self._color = sys.stdout.isatty() and not os.environ.get("NO_COLOR")

    def log(self, name: str, line: str) -> None:
        """Handle one line of an agent's log."""
        if self._verbose:
            self.show(name, line)
        else:
            with self._lock:
                self._last[name].append(line)

    def trouble(self, text: str) -> None:
        """Print the end of each hidden log, then the failure. The log files may be deleted on exit."""
        with self._lock:
            lines = [(name, line) for name, last in self._last.items() for line in last]
        for name, line in lines:
            self.show(name, line)
        self.show("cluster", text)

    def show(self, name: str, line: str) -> None:
        """Print a line prefixed with a name."""
        head = f"\x1b[{COLORS.get(name, 37)}m{name:>8} |\x1b[0m" if self._color else f"{name:>8} |"
        # The terminal may have been closed. The log readers must keep running, or the agents would block on their
        # output.
        with self._lock, contextlib.suppress(OSError):
            print(f"{head} {line}", flush=True)


class TLS:
    """A cluster's certificates, and the flags that make its agents use them."""

    def __init__(self, python: str, data: Path, addresses: list[str], https: int) -> None:
        self.folder, self._https = data / "tls", https
        address_flags = [f"-additional-ipaddress={address}" for address in addresses]
        subprocess.run(
            [python, "-m", "pyconsul_agent", "tls", "quickstart", f"-out={self.folder}", *address_flags],
            cwd=ROOT, check=True, stdout=subprocess.DEVNULL,
        )  # fmt: skip

    def flags(self, name: str, http: int) -> list[str]:
        """Return the TLS flags for the agent with this name and HTTP port."""
        kind = "server" if name.startswith("server") else "client"
        return [f"-config-file={self.folder / kind / 'tls.hcl'}", f"-https-port={http + 1}"]

    def hint(self, host: str) -> str:
        """Return instructions for connecting to the cluster."""
        return (
            f". {shlex.quote(str(self.folder / 'cli/env'))}; pyconsul members -http-addr=https://{host}:{self._https}"
        )


class Enrollment:
    """The files written by `cluster prepare`, and the flags that make agents create or join the secured cluster."""

    def __init__(self, python: str, data: Path) -> None:
        self._folder, self._python = data / "enrollment", python
        self.token_file = data / "server1" / "admin.token"
        command = [python, "-m", "pyconsul_agent", "cluster", "prepare", f"-out={self._folder}"]
        subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)

    def flags(self, name: str, http: int) -> list[str]:
        """Return the enrollment flags for the agent with this name and HTTP port."""
        if name == "server1":
            role_flags = ["-init", f"-init-file={self._folder / 'init.secret'}"]
        else:
            role_flags = [f"-join-token-file={self._folder / (name[:-1] + '.token')}"]
        return [*role_flags, "-retry-interval=1s", f"-grpc-port={http + 2}"]

    def hints(self, host: str, http: int) -> list[str]:
        """Return instructions for connecting to the cluster."""
        token = str(self.token_file)
        login = ["env", f"PYTHONPATH={ROOT}", self._python, "-m", "pyconsul_agent", "ui"]
        login += [f"-http-addr={host}:{http}", f"-token-file={token}"]
        return [
            f"for commands: export CONSUL_HTTP_ADDR={host}:{http} CONSUL_HTTP_TOKEN_FILE={shlex.quote(token)}",
            f"to log in with a browser: {shlex.join(login)}",
        ]


class SecondSite:
    """The cluster `office`: one server that is peered with the example cluster, and exports a service to it."""

    NAME = "server4"

    def __init__(self, cluster) -> None:
        self._cluster, self._ports = cluster, cluster.ports_of(self.NAME)

    def start(self) -> None:
        """Start the site's server."""
        port = f"-hcl=ports {{ grpc_tls = {self._ports.http + 3} }}"
        self._cluster.start(
            self.NAME, ["-server", "-bootstrap-expect", "1", "-datacenter", "office", port, *QUICK_LEAVE]
        )

    def connect(self, host: str, port: int) -> None:
        """Peer the site with the cluster at this HTTP address, and wait for the imports. Raises AssertionError."""
        from scripts.lib.example.backend import http, until

        def send(address: tuple[str, int], line: str, body: object):
            method, path = line.split()
            return http(*address, path, method=method, body=json.dumps(body).encode())

        def is_imported(address: tuple[str, int], service: str, peer: str) -> None:
            assert http(*address, f"/v1/health/service/{service}?peer={peer}"), (
                f"{service} was not imported from {peer}"
            )

        office, shop = (self._cluster.ip(self.NAME), self._ports.http), (host, port)
        until(lambda: _led(http(*office, "/v1/status/leader")), 30)
        for address, service, peer in ((office, "db", "shop"), (shop, "till", "office")):
            send(address, "PUT /v1/agent/service/register", {"Name": service, "Port": 5432 if service == "db" else 80})
            exports = [{"Name": service, "Consumers": [{"Peer": peer}]}]
            send(address, "PUT /v1/config", {"Kind": "exported-services", "Name": "default", "Services": exports})
        token = send(office, "POST /v1/peering/token", {"PeerName": "shop"})["PeeringToken"]
        send(shop, "POST /v1/peering/establish", {"PeerName": "office", "PeeringToken": token})
        until(lambda: is_imported(shop, "db", "office"), 30)
        until(lambda: is_imported(office, "till", "shop"), 30)

    def hints(self, host: str, ports) -> list[str]:
        """Return example commands for the user to try."""
        local_url, office = f"http://{host}:{ports.http}", f"http://{self._cluster.ip(self.NAME)}:{self._ports.http}"
        pid = self._cluster.process(self.NAME).pid
        return [
            f"peered: this cluster is `shop`, and exports till. `office` is {office}/ui/, and exports db. Try:",
            f"  find db:        dig @{host} -p {ports.dns} +short db.service.office.peer.consul",
            f"  its instances:  curl '{local_url}/v1/health/service/db?peer=office&pretty'",
            f"  the peering:    {local_url}/ui/dc1/peers/office",
            f"  take db out:    curl -X PUT '{office}/v1/agent/service/maintenance/db?enable=true'",
            f"  an outage:      kill -STOP {pid}    (FAILING within a minute; kill -CONT {pid} ends it)",
        ]

    def stop(self) -> None:
        """Stop the site's server. It has no other members to notify."""
        self._cluster.kill(self.NAME)


def asked_to_end() -> threading.Event:
    """Return an event that is set on Ctrl-C, SIGTERM or hangup. A second signal raises KeyboardInterrupt."""
    stop_requested = threading.Event()

    def tell(*_: object) -> None:
        stop_requested.set()
        interrupt_on_signals()

    for number in ENDING:
        signal.signal(number, tell)
    return stop_requested


def interrupt_on_signals() -> None:
    """Turn termination signals into KeyboardInterrupt, so that no agent is left running."""
    for number in ENDING:
        signal.signal(number, signal.default_int_handler)


def leave(at, screen: Screen) -> int:
    """Make all agents leave, the client first, and return the exit code. `at.close` stops any that are too slow.

    Each agent starts leaving as soon as the leader sees that the previous one has left. The previous agent keeps
    running for a few more seconds to notify the other members.
    """
    screen.show("cluster", "the agents are leaving; press Ctrl-C again to stop them immediately")
    deadline = time.monotonic() + LEAVE_S
    codes: list[int] = []

    def stop(name: str) -> None:
        stopped = at.stop(name, "INT")
        codes.append(stopped.exit_code)
        if time.monotonic() < deadline:
            screen.show("cluster", f"{name} has left in {stopped.seconds:.1f} s, exit code {stopped.exit_code}")

    threads: list[threading.Thread] = []
    staying = [name for name in ("client1", "server1", "server2", "server3") if name in at.running()]
    while staying:
        name = staying.pop(0)
        threads.append(threading.Thread(target=stop, args=(name,), daemon=True))
        threads[-1].start()
        word = f"deregistering member: member={name} reason=left"
        while threads[-1].is_alive() and time.monotonic() < deadline:
            if any(word in line for other in staying for line in at.console(other)):
                break
            time.sleep(0.1)
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    if stragglers := at.running():
        screen.show("cluster", f"{', '.join(stragglers)}: did not leave within {LEAVE_S:.0f} s, killed")
        return 1
    return max(codes, default=0)


def gossip_address(cluster, name: str, pool: str = "lan") -> str:
    """Return the address that other agents use to join this one. Containers always use the default ports."""
    if not hasattr(cluster, "ports_of"):
        return cluster.ip(name)
    port = getattr(cluster.ports_of(name), pool)
    return f"{cluster.ip(name)}:{port}"


def demonstrate(
    cluster,
    screen: Screen,
    tls: TLS | None = None,
    enrollment: Enrollment | None = None,
    site: SecondSite | None = None,
) -> int:
    """Start all agents, wait for Ctrl-C, then make them leave in order."""
    from scripts.lib.example.backend import http, until

    def secured(name: str) -> list[str]:
        security = tls or enrollment
        return security.flags(name, cluster.ports_of(name).http) if security else []

    def three_servers_vote() -> None:
        token = enrollment.token_file.read_text().strip() if enrollment else ""
        reply = http(cluster.outside("client1"), cluster.public.http, "/v1/operator/raft/configuration", token=token)
        voters = [server["Node"] for server in reply["Servers"] if server["Voter"]]
        assert len(voters) == 3, f"the voters are {voters}"

    # The join token determines an agent's role. A new agent retries its join until the first server is the leader.
    server, joining = ([], "-retry-join") if enrollment else (["-server"], "-join")
    founding = [] if enrollment else ["-bootstrap-expect", "3"]
    code = 0
    screen.show("cluster", "starting three servers and a client, and waiting for a leader ...")
    try:
        cluster.start("server1", [*server, *founding, *QUICK_LEAVE, *secured("server1")])
        join = gossip_address(cluster, "server1")
        # -join tries once, so server1 must listen before the others start.
        until(lambda: _up(cluster, "server1"), 60)
        for name in ("server2", "server3"):
            cluster.start(name, [*server, joining, join, *QUICK_LEAVE, *secured(name)])
        cluster.start("client1", [joining, join, *QUICK_LEAVE, *secured("client1")], publish=["rpc", "http", "dns"])
        if site:
            site.start()
        host, public = cluster.outside("client1"), cluster.public
        try:
            until(lambda: _led(http(host, public.http, "/v1/status/leader")), 30)
            until(three_servers_vote, 60)
            if site:
                site.connect(host, public.http)
            # Before this point, Ctrl-C stopped everything immediately, as there was no cluster to leave.
            stop_requested = asked_to_end()
            screen.show(
                "cluster",
                f"ready: web interface http://{host}:{public.http}/ui/  DNS {host}:{public.dns}   Ctrl-C to stop",
            )
            screen.show("cluster", "agents: " + "  ".join(f"{name} {cluster.ip(name)}" for name in COLORS))
            if tls:
                screen.show("cluster", f"over TLS: {tls.hint(host)}")
            for hint in enrollment.hints(host, public.http) if enrollment else ():
                screen.show("cluster", hint)
            for hint in site.hints(host, public) if site else ():
                screen.show("cluster", hint)
        except AssertionError as error:
            stop_requested = asked_to_end()
            screen.trouble(f"{'not ready' if site else 'no leader'} yet: {error}")
        while not stop_requested.wait(0.5):
            if not cluster.running():
                screen.trouble("all agents have exited")
                return 1
        if site:
            site.stop()
        code = leave(cluster, screen)
    except KeyboardInterrupt:
        code = 130
    except AssertionError as error:
        screen.trouble(f"failed: {error}")
        code = 1
    finally:
        cluster.close()
    return code


def demonstrate_wan(cluster, screen: Screen) -> int:
    """Start two datacenters, wait for Ctrl-C, then stop all agents."""
    from scripts.lib.example.backend import http, until

    screen.show("cluster", "starting two datacenters of three servers, and waiting for their leaders ...")
    try:
        for index in range(6):
            datacenter, first = ("dc1", "server1") if index < 3 else ("dc2", "server4")
            name = f"server{index + 1}"
            join = [] if name == first else ["-retry-join", gossip_address(cluster, first), "-retry-interval", "1s"]
            wan = []
            if name == "server4":
                wan = ["-retry-join-wan", gossip_address(cluster, "server1", "wan"), "-retry-interval-wan", "1s"]
            cluster.start(name, ["-server", "-bootstrap-expect", "3", "-datacenter", datacenter, *join, *wan])
        for name, order in (("server1", ["dc1", "dc2"]), ("server4", ["dc2", "dc1"])):
            host, ports = cluster.ip(name), cluster.ports_of(name)
            get = partial(http, host, ports.http)
            until(lambda get=get: _led(get("/v1/status/leader")), 30)
            until(lambda get=get, order=order: _both(get("/v1/catalog/datacenters"), order), 30)
            screen.show("cluster", f"{order[0]} ready: HTTP http://{host}:{ports.http}  DNS {host}:{ports.dns}")
        stop_requested = asked_to_end()
        screen.show("cluster", "press Ctrl-C to stop")
        while not stop_requested.wait(0.5):
            if not cluster.running():
                screen.trouble("all agents have exited")
                return 1
        return 0
    except KeyboardInterrupt:
        return 130
    except AssertionError as error:
        screen.trouble(f"failed: {error}")
        return 1
    finally:
        cluster.close()


def _both(actual: object, expected: list[str]) -> None:
    assert actual == expected, f"datacenters are {actual}"


def _up(cluster, name: str) -> None:
    assert name in cluster.running(), f"{name} has ended"
    assert any("Consul agent running!" in line for line in cluster.console(name)), f"{name} is not up"


def _led(leader: object) -> None:
    assert leader, "no leader"


def main(usage: str) -> int:
    parser = argparse.ArgumentParser(description=usage, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--docker", action="store_true")
    parser.add_argument("--wan", action="store_true")
    parser.add_argument("--peered", action="store_true")
    parser.add_argument("--tls", action="store_true")
    parser.add_argument("--secure", action="store_true")
    parser.add_argument("--verbose", action="store_true")
    parser.add_argument("--data", type=Path)
    parser.add_argument("--net", default="127.0.0")
    parser.add_argument("--port-base", type=int, default=8300)
    parser.add_argument("--python")
    parser.add_argument("--image", default="pyconsul")
    parser.add_argument("--no-build", action="store_true")
    options = parser.parse_args()

    from scripts.lib.example.backend import Missing, Ports
    from scripts.lib.example.docker import Docker
    from scripts.lib.example.loopback import Loopback, require_free
    from scripts.lib.example.probe import Report
    from scripts.lib.example.walk import Walk

    interrupt_on_signals()
    ports, screen, tls = Ports.from_base(options.port_base), Screen(verbose=options.verbose), None
    enrollment = None
    show = None if options.check else screen.log
    if options.wan and options.docker:
        parser.error("--wan runs on loopback, not in containers")
    if options.tls and (options.wan or options.docker or options.check):
        parser.error("--tls only works on loopback, and not with --check")
    if options.secure and (options.wan or options.docker or options.check or options.tls):
        parser.error(
            "--secure only works on loopback, and not with --check or --tls; for containers, use compose.secure.yml"
        )
    if options.peered and (options.wan or options.docker or options.check or options.tls or options.secure):
        parser.error("--peered only works on loopback, and not with --check, --wan, --tls or --secure")
    try:
        if options.docker:
            engine = subprocess.run([str(ROOT / "scripts" / "docker-engine")], check=False)
            if engine.returncode != 0:
                raise Missing("no Docker engine")
            if not options.no_build:
                build = subprocess.run([str(ROOT / "scripts" / "docker-build"), "--tag", options.image], check=False)
                if build.returncode != 0:
                    raise Missing(f"the image {options.image} cannot be built")
            cluster = Docker(image=options.image, public=ports, show=show, classic=options.check)
        else:
            is_shared = not can_listen_on(f"{options.net}.2")
            if is_shared and (options.check or options.secure or options.net != "127.0.0"):
                raise Missing(
                    f"{options.net}.2 is not a local address; --check, --secure and --net need an alias for each agent"
                )
            python = options.python or environment(ROOT / ".venv", ROOT / "requirements/runtime.txt")
            if options.wan and options.check:
                return subprocess.run([sys.executable, ROOT / "scripts" / "test", "conformance/test_wan.py"]).returncode
            last = 5 if options.peered else 4
            for number in range(2, 8) if options.wan else range(1, last + 1):
                shifted_ports = Ports.from_base(ports.server + 10 * (number - 1))
                require_free(options.net, shifted_ports if is_shared else ports, [1 if is_shared else number])
            cluster = Loopback(
                python=python, net=options.net, ports=ports, data=options.data, show=show or (lambda *_: None),
                classic=options.check, is_shared=is_shared,
            )  # fmt: skip
            screen.show("cluster", f"state and logs in {cluster.data}")
            if options.tls:
                tls = TLS(python, cluster.data, [f"{options.net}.{number}" for number in (1, 2, 3, 4)], ports.http + 1)
            if options.secure:
                enrollment = Enrollment(python, cluster.data)
        started_at = time.monotonic()
        if options.wan:
            return demonstrate_wan(cluster, screen)
        if not options.check:
            return demonstrate(cluster, screen, tls, enrollment, SecondSite(cluster) if options.peered else None)
        code = Walk(cluster, Report()).run()
        print(f"in {time.monotonic() - started_at:.0f} s", flush=True)
        return code
    except (Missing, NoEnvironment) as error:
        print(f"cluster: cannot run here: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
