"""A secured Consul 1.16.4 cluster moves to pyconsul and back by docs/guides/from-consul.md, while it is in use."""

from __future__ import annotations

import base64
import json
import os
import re
import shlex
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from conformance.mixed.moving import GUIDE, MANAGEMENT_TOKEN, api
from scripts.lib.example.dig import send_query
from tests.support.agents import Agent, Program, Start
from tests.support.certificates import ServerFiles
from tests.support.processes import OURS, ROOT
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

TRANSFERRING = "leadership transfer in progress"
DEPOSED = "leadership lost while committing log"
WAIT_S = 120.0
FINDINGS_SETTLE_S = 16.0
"""Longer than a server's scan of its state, followed by one diagnosis."""
DNS_TEMPLATE = {"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}
WEB = {"Node": "external", "Address": "192.0.2.1", "Service": {"Service": "web"}}


class Site:
    """The agents of a cluster with ACLs, TLS and gossip encryption, and an operator who types the guide's commands."""

    def __init__(self, start: Start, consul: Program, net: str, folder: Path) -> None:
        self._start, self.consul, self._net, self._folder = start, consul, net, folder
        self._tls = ServerFiles(folder)
        self._count = 0
        self.servers: list[Agent] = []
        self.dns_token = ""

    def type(self, line: str, agent: Agent, *, code: int = 0) -> str:
        """Run a command line at an agent, check its exit code, and return its output."""
        name, *arguments = shlex.split(line)
        program = {"consul": self.consul, "pyconsul": OURS}[name]
        variables = {"CONSUL_HTTP_ADDR": f"{agent.address}:8500", "CONSUL_HTTP_TOKEN": MANAGEMENT_TOKEN}
        done = subprocess.run(
            [*program, *arguments],
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            cwd=self._folder,
            env={**os.environ, **variables, "PYTHONPATH": str(ROOT)},
        )
        assert done.returncode == code, (line, done.stdout, done.stderr)
        return done.stdout

    def follow(self, line: str, agent: Agent, *, code: int = 0) -> str:
        """Run a command line that the guide gives."""
        assert line in GUIDE
        return self.type(line.replace("/etc/consul.d", f"{agent.name}.json"), agent, code=code)

    def fetch_snapshot(self, line: str, agent: Agent) -> None:
        """Run a command of the guide that needs a snapshot. Consul's servers sometimes reset a forwarded download."""
        wait_for(lambda: self.follow(line, agent), line, timeout_s=WAIT_S, every_s=2, tolerate=(AssertionError,))

    def start_agent(self, program: Program, name: str, address: str, *flags: str) -> Agent:
        """Start an agent. Once the cluster is set up, it gets tokens of its own."""
        tokens = {"initial_management": MANAGEMENT_TOKEN}
        if self.dns_token:
            identity = {"NodeIdentities": [{"NodeName": name, "Datacenter": "dc1"}]}
            tokens["agent"] = api(self.servers[-1], "PUT", "/v1/acl/token", identity)["SecretID"]
            tokens["dns" if program == OURS else "default"] = self.dns_token
        else:
            tokens["agent"] = MANAGEMENT_TOKEN
        config: dict[str, Any] = {
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            "encrypt": base64.b64encode(bytes(range(32))).decode(),
            "retry_join": [server.address for server in self.servers],
            "disable_update_check": True,
            "bind_addr": address,
            "data_dir": str(self._folder / name),
        }
        path = self._folder / f"{name}.json"
        path.write_text(json.dumps(config))
        if program != OURS and self.servers:
            self.type(f"consul validate {path}", self.servers[0])
        return self._start(program, name, address, f"-config-file={path}", *self._tls.flags, *flags)

    def add_server(self, program: Program, *flags: str) -> Agent:
        self._count += 1
        self.servers.append(
            self.start_agent(program, f"s{self._count}", f"{self._net}.{self._count}", "-server", *flags)
        )
        return self.servers[-1]

    def wait_until_voter(self, server: Agent) -> None:
        def is_voter() -> bool:
            peers = self.follow("consul operator raft list-peers", self.servers[0])
            return bool(re.search(rf"^{server.name} .* true ", peers, re.MULTILINE))

        wait_for(is_voter, f"{server.name} votes", timeout_s=WAIT_S, every_s=2)

    def remove_oldest_server(self) -> None:
        old = self.servers.pop(0)

        def leads() -> bool:
            return bool(api(old, "GET", "/v1/status/leader") == f"{old.address}:8300")

        if leads():
            self.follow("pyconsul operator raft transfer-leader", old)
            wait_for(lambda: not leads(), "another server leads")
        self.follow("consul leave", old)
        assert old.ended() == 0

    def findings(self) -> set[tuple[str, str]]:
        """Return the kind and summary of what the pyconsul servers report, except that Consul cannot be checked."""
        diagnoses = [api(server, "GET", "/v1/status/diagnosis") for server in self.servers if server.program == OURS]
        findings = {(row["Kind"], row["Summary"]) for diagnosis in diagnoses for row in diagnosis["Findings"] or ()}
        return {(kind, summary) for kind, summary in findings if not summary.startswith("This node runs Consul")}

    def assert_no_findings(self) -> None:
        time.sleep(FINDINGS_SETTLE_S)
        assert [summary for kind, summary in self.findings() if kind == "divergence"] == []
        wait_for(lambda: not self.findings(), "no findings", timeout_s=WAIT_S, every_s=2, detail=self.findings)

    def replace_servers(self, program: Program) -> None:
        """Save a snapshot, and follow "Replace servers with new ones"."""
        self.fetch_snapshot("consul snapshot save before.snap", self.servers[0])
        for _ in range(3):
            self.wait_until_voter(self.add_server(program))
            self.remove_oldest_server()
            self.assert_no_findings()

    def replace_client(self, client: Agent, program: Program) -> Agent:
        """Step 1 of "Finish the move". The name selects the data directory, so the new agent keeps it."""
        client.close()
        new_client = self.start_agent(program, client.name, client.address)
        wait_for(lambda: resolves(new_client), "DNS at the new client", timeout_s=WAIT_S)
        return new_client


def resolves(client: Agent) -> bool:
    return send_query((client.address, 8600), "web.service.consul", timeout_s=30).data() == [WEB["Address"]]


@contextmanager
def in_use(client: Agent, written_keys: list[str], *write_errors: str) -> Iterator[None]:
    """Write keys and look up a service at a client. No lookup may fail, and a write only with these errors."""
    has_ended = threading.Event()
    failures: list[str] = []

    def use() -> None:
        while not has_ended.wait(0.2):
            key = f"load/{len(written_keys)}"
            try:
                if not resolves(client):
                    failures.append("a DNS response without the service")
                api(client, "PUT", f"/v1/kv/{key}", b"x")
                written_keys.append(key)
            except OSError as error:
                failures.append(str(error))

    thread = threading.Thread(target=use)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
    assert [failure for failure in failures if not any(error in failure for error in write_errors)] == []


def test_secured_cluster_moves_to_pyconsul_and_back(start: Start, real_116: Program, net: str, tmp_path: Path) -> None:
    site = Site(start, real_116, net, tmp_path)
    first, *_ = [site.add_server(real_116, "-bootstrap-expect=3") for _ in range(3)]
    wait_for(lambda: api(first, "PUT", "/v1/catalog/register", WEB), "Consul accepts writes", timeout_s=WAIT_S)
    access_control = (ROOT / "docs/guides/access-control.md").read_text()
    (create_policy,) = re.findall(r"^pyconsul acl policy create -name dns .*", access_control, re.MULTILINE)
    site.type(create_policy, first)
    site.dns_token = api(first, "PUT", "/v1/acl/token", {"Policies": [{"Name": "dns"}]})["SecretID"]
    client = site.start_agent(real_116, "client", f"{net}.100")
    wait_for(lambda: resolves(client), "DNS at the client", timeout_s=WAIT_S)
    written_keys: list[str] = []

    for agent in (first, client):
        site.fetch_snapshot("pyconsul migrate check /etc/consul.d", agent)
    with in_use(client, written_keys, TRANSFERRING, DEPOSED):  # the guide names both for a Consul leader
        site.replace_servers(OURS)
    for server in site.servers:
        site.follow("pyconsul troubleshoot", server)
    client = site.replace_client(client, OURS)
    site.assert_no_findings()
    site.type("pyconsul snapshot save nightly.snap", client)
    assert not (tmp_path / "consul-ca.key").exists()

    role = api(client, "PUT", "/v1/acl/role", {"Name": "dns", **DNS_TEMPLATE})
    report = site.follow("pyconsul migrate check -to-consul=1.16.4", client, code=2)
    assert all(line in GUIDE for line in report.splitlines())
    api(client, "PUT", f"/v1/acl/role/{role['ID']}", {"Name": "dns", "Policies": [{"Name": "dns"}]})
    site.follow("pyconsul migrate check -to-consul=1.16.4", client)
    with in_use(client, written_keys, TRANSFERRING):
        site.replace_servers(real_116)
    client = site.replace_client(client, real_116)

    assert len(written_keys) > 200
    assert set(api(client, "GET", "/v1/kv/load/?keys&consistent")) >= set(written_keys)
    print(f"...  {len(written_keys)} writes and lookups", flush=True)


def test_templated_policies_are_reported_and_refused_next_to_consul(
    start: Start, real_116: Program, net: str, tmp_path: Path
) -> None:
    site = Site(start, real_116, net, tmp_path)
    ours = site.add_server(OURS, "-bootstrap")
    accessor = wait_for(lambda: api(ours, "PUT", "/v1/acl/token", DNS_TEMPLATE), "a token")["AccessorID"]
    site.add_server(real_116)
    loss = f"s2 is Consul 1.16.4 and cannot store a templated policy (token {accessor})"
    wait_for(lambda: any(loss in summary for _, summary in site.findings()), "a finding", timeout_s=WAIT_S, every_s=2)

    refusal = "a templated policy is not supported by server s2, which is Consul 1.16.4"
    with pytest.raises(OSError, match=f"400 {refusal}"):
        api(ours, "PUT", "/v1/acl/role", {"Name": "dns", **DNS_TEMPLATE})
    with pytest.raises(OSError, match=f"500 .*{refusal}"):  # only the leader sees what a clone contains
        api(ours, "PUT", f"/v1/acl/token/{accessor}/clone", {})
