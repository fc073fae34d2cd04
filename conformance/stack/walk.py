"""Runs Nomad, Vault and Envoy on an enrolled cluster's client machine, following the manual's recipes."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from conformance.clients.installs import conda_programs, python_client
from conformance.stack.enrolled import EnrolledCluster
from conformance.stack.machines import COMMANDS, Lan, Machine
from conformance.stack.recipes import Recipe, complete_recipe
from conformance.stack.traffic import ANSWER, ask, traffic
from tests.support.processes import ROOT
from tests.support.waiting import wait_for

LOCAL = "127.0.0.1"
PROXIES = {"api": 19001, "web": 19001, "edge": 19000, "egress": 19000}
"""Maps each proxy to the port that Nomad assigns to its admin interface."""
LOUD = re.compile(r"\[(?:WARN|ERROR)\]")
CHECK_FAILS = re.compile(r"Check (?:is now critical|socket connection failed|missed TTL)")
"""Matches check failures from a task that is starting or has stopped. They do not indicate an agent problem."""
STALL = re.compile(r"Refuting a suspect message|Was able to connect to node but other probes failed")
"""Matches warnings from an agent that was starved of CPU during a probe. They only indicate a busy machine."""
RETURN = re.compile(r"Refuting (?:an alive|a dead) message")
"""Matches the warnings that a restarted server logs when it receives gossip about its previous run."""
LEAF = re.compile(r'"certificate_chain": \{\s*"inline_string": "([^"]+)"')


def soon(look: Callable[[], Any], what: str) -> Any:
    """Poll `look` and return its first true result. Raises AssertionError on timeout."""
    return wait_for(look, what, every_s=0.25)


def vault_variables(host: Machine, token: str) -> str:
    """Return the assignments with which a `vault` command reaches the guide's Vault on this machine."""
    return f"VAULT_ADDR=https://{host.address}:8200 VAULT_CACERT=vault-agent-ca.pem VAULT_TOKEN={token}"


class Walk:
    """The scenario's steps, in order. `plugins` is the search path for the CNI plugins."""

    def __init__(self, cluster: EnrolledCluster, plugins: Path | str) -> None:
        self._cluster, self._plugins = cluster, plugins
        self._server, self._host = cluster.servers[0], cluster.client
        self._vault, self._nomad = Recipe("vault"), Recipe("nomad", "Connect Nomad", "Run a job with sidecars")
        self._read: dict[Machine, int] = {}
        self._allocations: dict[str, str] = {}

    def quiet(self, step: str, but: re.Pattern[str] | None = None) -> None:
        """Assert that no agent has logged a warning or error since the last call."""
        loud = [line for line in self._loud() if not (but and but.search(line))]
        assert not loud, (step, "\n".join(loud))

    def _loud(self) -> list[str]:
        new_lines = []
        for machine in self._cluster.lan.machines:
            lines = machine.log().splitlines()
            new_lines += [f"{machine}: {line}" for line in lines[self._read.get(machine, 0) :]]
            self._read[machine] = len(lines)
        return [
            line for line in new_lines if LOUD.search(line) and not (CHECK_FAILS.search(line) or STALL.search(line))
        ]

    def _api(self, line: str, body: object = None) -> Any:
        return self._cluster.api(line, body, at=self._host)

    def _call_job(self) -> str:
        return ask(self._host)

    def _ask_nomad(self, path: str) -> Any:
        return json.loads(self._host.run(f"curl -fsS --cacert nomad-agent-ca.pem https://{LOCAL}:4646{path}"))

    def _root(self) -> Any:
        return next(root for root in self._api("GET /v1/connect/ca/roots")["Roots"] if root["Active"])

    def _admin(self, proxy: str, path: str) -> str:
        """Query an Envoy's admin interface, which listens inside its Nomad allocation."""
        netns_flag = f"--net=/run/netns/{self._allocations[proxy]}"
        return self._host.run(f"nsenter {netns_flag} curl -fsS 'http://127.0.0.2:{PROXIES[proxy]}{path}'")

    def _start_nomad(self, name: str, role: dict[str, Any]) -> None:
        config = {
            "data_dir": f"/run/{name}",  # short enough for the paths of its sockets
            "bind_addr": LOCAL,
            "advertise": dict.fromkeys(("http", "rpc", "serf"), LOCAL),
            "disable_update_check": True,
        }
        self._host.write(f"{name}.json", json.dumps(config | role))
        words = ("nomad", "agent", f"-config={name}.json", f"-config={name}-tls.hcl", "-config=nomad-consul.hcl")
        self._host.start(name, *words, token="nomad.token")

    def start(self) -> None:
        """Start Vault, which stores its data in the cluster and acts as the CA, and then Nomad."""
        server, host, vault = self._server, self._host, self._vault
        self.quiet("the agents have started without a warning")
        self._start_nomad_server()
        vault.write("vault-policy.hcl", server)
        vault.run("> vault.token", server)
        vault.run("tls ca create", host)
        vault.write("vault.hcl", host)
        host.start("vault", "vault", "server", "-config=vault.hcl", token="vault.token")
        status_url = f"https://{host.address}:8200/v1/sys/seal-status"
        soon(lambda: host.run(f"curl -fsS --cacert vault-agent-ca.pem {status_url}"), "Vault listens")
        vault.run("operator init", host)
        self._start_nomad_client()
        soon(lambda: self._api("GET /v1/health/service/vault?passing&tag=active"), "Vault is active")
        vault.write("connect-policy.hcl", host)
        vault.run("enable approle", host)
        for machine in self._cluster.servers:
            vault.run("install -D", machine)
        vault.run("-config-file ca.json", server)
        soon(lambda: "Vault" in self._root()["Name"], "Vault keeps its data here and is the CA")
        self._let_workloads_log_in()

    def start_only_nomad(self) -> None:
        """Start Nomad without Vault."""
        self._start_nomad_server()
        self._start_nomad_client()
        self._let_workloads_log_in()

    def _start_nomad_server(self) -> None:
        server, host, nomad = self._server, self._host, self._nomad
        nomad.write("nomad-policy.hcl", server)
        nomad.run("> nomad.token", server)
        nomad.run("tls ca create", host)
        # The steps that are not the guide's run in other shells, which need its variables too.
        self._cluster.lan.export(NOMAD_ADDR=f"https://{LOCAL}:4646", NOMAD_CACERT=str(host.path("nomad-agent-ca.pem")))
        nomad.write("nomad-tls.hcl", host)
        host.write("nomad-client-tls.hcl", host.path("nomad-tls.hcl").read_text().replace("-server-", "-client-"))
        nomad.write("nomad-consul.hcl", host)
        role = {"server": {"enabled": True, "bootstrap_expect": 1}, "addresses": {"http": f"{LOCAL} {host.address}"}}
        self._start_nomad("nomad", role)

    def _start_nomad_client(self) -> None:
        soon(lambda: self._ask_nomad("/.well-known/jwks.json")["keys"], "Nomad has its keys")
        # If started earlier, the client would wait 15 s for the keys.
        self._start_nomad("nomad-client", _nomad_client(self._plugins))

    def _let_workloads_log_in(self) -> None:
        soon(lambda: [node["Status"] for node in self._ask_nomad("/v1/nodes")] == ["ready"], "Nomad is ready")
        # These machines do not forward `.consul`, and this Nomad advertises its loopback address.
        for server in self._cluster.servers:
            server.run(f"echo {self._host.address} nomad.service.consul >> /etc/hosts")
        self._nomad.run("nomad setup", self._server)

    def job(self) -> None:
        """Run the job with two sidecars and two gateways."""
        shutil.copy(ROOT / "examples" / "nomad" / "shop.nomad.hcl", self._cluster.lan.folder)
        self._nomad.run("intention create", self._server)
        self._nomad.run("job run", self._host)
        soon(lambda: self._call_job() == ANSWER, "traffic through the job")
        assert self._nomad.run("curl", self._host) == ANSWER, "a request passes both gateways and both sidecars"
        rows = self._ask_nomad("/v1/allocations")
        self._allocations = {
            allocation["TaskGroup"]: allocation["ID"] for allocation in rows if allocation["ClientStatus"] == "running"
        }
        for name in ("api", "billing"):
            self._follows_intention("web", name, refusal="503")

    def _follows_intention(self, source: str, destination: str, *, refusal: str) -> None:
        intention = f"PUT /v1/connect/intentions/exact?source={source}&destination={destination}"
        self._api(intention, {"Action": "deny"})
        wait_for(lambda: self._call_job() == refusal, f"an intention stops traffic to {destination}")
        self._api(intention, {"Action": "allow"})
        wait_for(lambda: self._call_job() == ANSWER, "and another lets it pass again")

    def _leaves(self, proxy: str) -> set[str]:
        return set(LEAF.findall(self._admin(proxy, "/config_dump")))

    def rotation(self, *, short: bool) -> None:
        """Rotate the Connect CA. Agents spread renewals over 30 s, so `short` waits only for the new root."""
        before = {name: self._leaves(name) for name in PROXIES}
        old = self._root()
        with traffic(self._host) as answers:
            self._vault.run("ca-2.json", self._server)
            new = soon(lambda: self._root()["ID"] != old["ID"] and self._root(), "a new root")
            line = new["RootCert"].split("\n")[3]
            for name in PROXIES:
                soon(lambda name=name: line in self._admin(name, "/config_dump"), f"the new root at {name}")
                if not short:
                    soon(lambda name=name: self._leaves(name) - before[name], "a leaf")
        assert set(answers) == {ANSWER}, ("a rotation of Vault's CA fails no request", answers)

    def agents_rotation(self) -> None:
        """Rotate the agents' CA. Nomad and Envoy have no copy of it, so they need no changes."""
        with traffic(self._host) as answers:
            self._server.run("pyconsul cluster rotate ca")
        assert set(answers) == {ANSWER}, ("a rotation of the agents' CA fails no request", answers)
        self._follows_intention("web", "api", refusal="503")

    def failover(self) -> None:
        """Kill the leader and restart it."""
        cluster = self._cluster
        cluster.until_well()
        leader = cluster.leader()
        with traffic(self._host) as answers:
            leader.run("systemctl kill -s KILL pyconsul")
            soon(lambda: self._api("GET /v1/status/leader") not in ("", f"{leader.address}:8300"), "another leader")
            soon(lambda: self._api("PUT /v1/kv/after", "yes"), "a write")
        assert set(answers) == {ANSWER}, ("a kill of the leader fails no request", answers)
        self._follows_intention("edge", "web", refusal="403")
        leader.run("systemctl start pyconsul")
        soon(lambda: cluster.api("GET /v1/kv/after?stale", at=leader), "the old leader has caught up")
        soon(lambda: all(member["Status"] == 1 for member in self._api("GET /v1/agent/members")), "all are alive")
        self._loud()

    def sealed(self) -> None:
        """Seal Vault, and check that everything except signing new certificates keeps working."""
        host, keys = self._host, self._host.path("vault.keys").read_text()
        (key,), (token,) = (re.findall(rf"{name}: (\S+)", keys) for name in ("Unseal Key 1", "Initial Root Token"))
        operator = f"{vault_variables(host, token)} vault operator"
        with traffic(host) as answers:
            host.run(f"{operator} seal")
            response = host.call("GET /v1/agent/connect/ca/leaf/new", token=self._cluster.admin)
            host.run(f"{operator} unseal {key}")
            soon(lambda: self._api("GET /v1/agent/connect/ca/leaf/newer"), "a leaf after Vault is unsealed")
        assert b"sealed" in response.body, ("a sealed Vault is named as the reason", response.body)
        assert set(answers) == {ANSWER}, ("and fails no request", answers)
        self._loud()

    def stop_job(self) -> None:
        """Stop the job, and check that it leaves no services or tokens behind."""
        rejection_stats = {
            name: self._admin(name, "/stats?usedonly&filter=update_rejected|deprecated_f") for name in PROXIES
        }
        assert not any(rejection_stats.values()), (
            "Envoy has rejected nothing and calls nothing deprecated",
            rejection_stats,
        )
        self._host.run("nomad job stop -detach shop")
        soon(lambda: not set(PROXIES) & set(self._api("GET /v1/catalog/services")), "the services are gone")
        soon(lambda: not self._api("GET /v1/acl/tokens?authmethod=nomad-workloads"), "the tokens are gone")
        assert self._vault.left + self._nomad.left == [], "every command of the recipes has run"

    def traefik(self) -> None:
        """Check that Traefik routes to the application on port 9000, which is registered as `web`."""
        host = self._host
        self._cluster.application_token()
        with complete_recipe("traefik") as page:
            page.run("> traefik.token", self._server)
            page.write("traefik.yml", host)
            host.start("traefik", "traefik", "--configfile=traefik.yml", token="traefik.token")
            page.run("services register", host)
            assert soon(lambda: page.run("curl", host), "Traefik's route") == "billing", "Traefik routes by a tag"
            page.run("services deregister", host)
            host.run("systemctl stop traefik")

    def stop(self) -> None:
        """Stop the programs, and then the client agent."""
        self._host.run("for unit in vault nomad-client nomad pyconsul; do systemctl stop $unit; done")
        self.quiet("the end of the job and of the client agent leave no warning", but=RETURN)


def _nomad_client(plugins: Path | str) -> dict[str, Any]:
    """Return what a client needs on a simulated machine, without cloud look-ups. None of it concerns Consul."""
    options = {"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean", "driver.allowlist": "raw_exec"}
    client = {
        "enabled": True, "network_interface": "eth0", "cpu_total_compute": 4000, "memory_total_mb": 4000,
        "cni_path": str(plugins), "options": options, "servers": [f"{LOCAL}:4647"],
    }  # fmt: skip
    return {
        "ports": {"http": 4656},
        "client": client,
        "plugin": [{"raw_exec": [{"config": [{"enabled": True}]}]}],
    }


def provide_programs(lan: Lan) -> Path:
    """Add the required programs to the machines' PATH, and return the CNI plugin directory. Raises Missing."""
    prefix = conda_programs("stack")
    (envoy,) = Path(python_client("envoy")).parents[1].glob("lib/*/site-packages/envoy/_bin/envoy")
    for path in (envoy, *(prefix / "bin" / name for name in ("nomad", "vault", "traefik"))):
        lan.provide(path.name, path)
    lan.provide("consul", COMMANDS / "pyconsul")
    return prefix / "lib" / "cni"
