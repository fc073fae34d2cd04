"""The firewall rules that send a network namespace's TCP connections through a transparent sidecar.

The chains have Consul's names. `iptables-restore` applies all changes in one transaction, so a failure changes nothing.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.error_codes import ErrorCode, find_code

INBOUND = "CONSUL_PROXY_INBOUND"
INBOUND_REDIRECT = "CONSUL_PROXY_IN_REDIRECT"
OUTBOUND = "CONSUL_PROXY_OUTPUT"
OUTBOUND_REDIRECT = "CONSUL_PROXY_REDIRECT"
DNS_CHAIN = "CONSUL_DNS_REDIRECT"
IPTABLES_CHAINS = (INBOUND, INBOUND_REDIRECT, OUTBOUND, OUTBOUND_REDIRECT, DNS_CHAIN)
LOOPBACK = "127.0.0.1"
SKIP_OPEN_CONNECTIONS = "-p tcp ! --syn -j RETURN"
"""A rule that exempts already established connections from redirection.

The kernel starts tracking connections when a namespace gets its first NAT rule, and mistakes the next packet of an
established connection for a new connection. Redirecting that packet would silently break Envoy's stream from the agent.
"""
SYSTEM_DIRECTORIES = ("/usr/sbin", "/sbin")
"""The directories that contain iptables, which are often missing from an ordinary user's PATH."""
LOCK_WAIT_S, TIMEOUT_S = 10, 30


@dataclass(frozen=True, slots=True)
class Redirection:
    """The validated redirection settings. An excluded port may be a range, such as `8000:8100`."""

    inbound_port: int
    outbound_port: int
    excluded_users: Sequence[int]
    excluded_inbound_ports: Sequence[str] = ()
    excluded_outbound_ports: Sequence[str] = ()
    excluded_networks: Sequence[str] = ()
    dns_ip: str = ""
    dns_port: int = 0


def iptables_script(redirection: Redirection, saved_rules: str) -> str:
    """Return the `iptables-restore --noflush` input that replaces our rules in the nat table `saved_rules`."""
    declarations = [f":{chain} - [0:0]" for chain in IPTABLES_CHAINS]  # declaring a chain empties it
    old_jumps = [
        line.replace("-A", "-D", 1)
        for line in saved_rules.splitlines()
        if line.startswith(("-A OUTPUT ", "-A PREROUTING ")) and line.split()[-1] in IPTABLES_CHAINS
    ]
    lines = [
        "*nat",
        *declarations,
        *old_jumps,
        *_dns_rules(redirection),
        *_outbound_rules(redirection),
        *_inbound_rules(redirection),
        "COMMIT",
    ]
    return "".join(f"{line}\n" for line in lines)


def _dns_rules(redirection: Redirection) -> Iterator[str]:
    """Yield the rules that redirect DNS.

    If a port is set, only queries to the DNS IP address are redirected. Otherwise, all queries are.
    """
    if not (redirection.dns_ip or redirection.dns_port):
        return
    host = redirection.dns_ip or LOOPBACK
    match = f"-d {host} --dport 53" if redirection.dns_port else "--dport 53"
    target = f"{host}:{redirection.dns_port}" if redirection.dns_port else host
    for protocol in ("udp", "tcp"):
        yield f"-A {DNS_CHAIN} -p {protocol} {match} -j DNAT --to-destination {target}"
        yield f"-A OUTPUT -p {protocol} {match} -j {DNS_CHAIN}"


def _outbound_rules(redirection: Redirection) -> Iterator[str]:
    yield f"-A OUTPUT -p tcp -j {OUTBOUND}"
    yield f"-A {OUTBOUND} {SKIP_OPEN_CONNECTIONS}"
    yield from (f"-A {OUTBOUND} -m owner --uid-owner {uid} -j RETURN" for uid in redirection.excluded_users)
    yield from (
        f"-A {OUTBOUND} -d {network} -j RETURN" for network in (f"{LOOPBACK}/32", *redirection.excluded_networks)
    )
    yield from (f"-A {OUTBOUND} -p tcp --dport {port} -j RETURN" for port in redirection.excluded_outbound_ports)
    yield f"-A {OUTBOUND} -j {OUTBOUND_REDIRECT}"
    yield f"-A {OUTBOUND_REDIRECT} -p tcp -j REDIRECT --to-ports {redirection.outbound_port}"


def _inbound_rules(redirection: Redirection) -> Iterator[str]:
    yield f"-A PREROUTING -p tcp -j {INBOUND}"
    yield f"-A {INBOUND} {SKIP_OPEN_CONNECTIONS}"
    yield from (f"-A {INBOUND} -p tcp --dport {port} -j RETURN" for port in redirection.excluded_inbound_ports)
    yield f"-A {INBOUND} -p tcp -j {INBOUND_REDIRECT}"
    yield f"-A {INBOUND_REDIRECT} -p tcp -j REDIRECT --to-ports {redirection.inbound_port}"


class Firewall:
    """The nat table of the network namespace at the path `netns`, or of the current namespace. Raises Failure."""

    def __init__(self, netns: str, search_path: str) -> None:
        self._search_path = os.pathsep.join(filter(None, (search_path, *SYSTEM_DIRECTORIES)))
        if netns and not os.path.exists(netns):
            raise Failure(f"-netns: {netns} does not exist or is not accessible. It is a path such as /run/netns/web")
        self._prefix = [self._find_program("nsenter", "util-linux"), f"--net={netns}", "--"] if netns else []

    def apply(self, redirection: Redirection) -> bool:
        """Install the redirection rules, and return whether they replaced existing rules."""
        current_rules = self._run("iptables", "--wait", str(LOCK_WAIT_S), "--table", "nat", "--list-rules")
        self._run(
            "iptables-restore",
            "--wait",
            str(LOCK_WAIT_S),
            "--noflush",
            given=iptables_script(redirection, current_rules),
        )
        return f"-N {OUTBOUND}" in current_rules.splitlines()

    def _find_program(self, program: str, package: str) -> str:
        path = shutil.which(program, path=self._search_path)
        if path is None:
            raise Failure(f"{program} was not found. Traffic redirection needs Linux and the package {package}")
        return path

    def _run(self, program: str, *arguments: str, given: str = "") -> str:
        command = [*self._prefix, self._find_program(program, "iptables"), *arguments]
        try:
            result = subprocess.run(  # noqa: S603
                command, input=given, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise Failure(f"Error running {program}: {error}") from error
        if result.returncode == 0:
            return result.stdout
        reason = " ".join(result.stderr.split())
        if find_code(reason, ErrorCode.NOT_PRIVILEGED):
            raise Failure(f"No rule was changed: this command needs root, or the capability CAP_NET_ADMIN ({reason})")
        raise Failure(f"No rule was changed: {program} failed: {reason}")
