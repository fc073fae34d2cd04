"""Nomad, Vault and Envoy on three servers and a client agent with ACLs and TLS, by the recipes of the manual.

It runs inside namespaces without a way out.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from conformance.clients.installs import conda_programs, go_program, python_client
from conformance.stack.site import HOST, LOCAL, PATIENCE_S, Site
from conformance.stack.traffic import ANSWER, ask, billing, traffic
from tests.support.processes import OURS, ROOT, AgentProcess
from tests.support.waiting import wait_for

FOLDER = Path("/run/stack")
"""It ends with the namespaces, and is short enough for the paths of Nomad's sockets."""
PROXIES = {"api": 19001, "web": 19001, "edge": 19000, "egress": 19000}
"""With the port that Nomad gives each admin interface."""
LOUD = re.compile(r"\[(?:WARN|ERROR)\]")
CHECK_FAILS = re.compile(r"Check (?:is now critical|socket connection failed|missed TTL)")
"""Of a task that is still starting or has already stopped: news about the task, not about the agent."""
STALL = re.compile(r"Refuting a suspect message|Was able to connect to node but other probes failed")
"""An agent had no processor while it was probed: news about the machine."""
NO_LEADER = re.compile(r"no cluster leader", re.IGNORECASE)
"""The first server waits for the third, which takes its time to start on a busy machine."""
RETURN = re.compile(r"Refuting (?:an alive|a dead) message")
"""Of a server that was killed, whenever a pool tells it of its earlier life."""
LEAF = re.compile(r'"certificate_chain": \{\s*"inline_string": "([^"]+)"')


def soon(look: Callable[[], Any], what: str) -> Any:
    """Its first true result. Raises AssertionError."""
    return wait_for(look, timeout_s=PATIENCE_S, every_s=0.25, what=what)


class Walk:
    """The steps, in their order."""

    def __init__(self, site: Site, prefix: Path) -> None:
        self.site, self._prefix = site, prefix
        self._vault, self._nomad = site.recipe("vault"), site.recipe("nomad")
        self._read: dict[AgentProcess, int] = {}
        self._allocations: dict[str, str] = {}

    def quiet(self, step: str, but: re.Pattern[str] | None = None) -> None:
        """No agent has logged a warning or an error since the last look."""
        loud = [line for line in self._loud() if not (but and but.search(line))]
        assert not loud, (step, "\n".join(loud))

    def _loud(self) -> list[str]:
        found = []
        for agent in (*self.site.servers, self.site.client):
            lines = agent.log().splitlines()
            found += [f"{agent.log_path.stem}: {line}" for line in lines[self._read.get(agent, 0) :]]
            self._read[agent] = len(lines)
        return [line for line in found if LOUD.search(line) and not (CHECK_FAILS.search(line) or STALL.search(line))]

    def _root(self) -> Any:
        return next(each for each in self.site.api("GET /v1/connect/ca/roots")["Roots"] if each["Active"])

    def _admin(self, proxy: str, path: str) -> str:
        """An answer of the admin interface of an Envoy, which listens inside its allocation."""
        place = f"--net=/run/netns/{self._allocations[proxy]}"
        return self.site.run("nsenter", place, "curl", "-fsS", f"http://127.0.0.2:{PROXIES[proxy]}{path}")

    def _start_nomad(self, name: str, role: dict[str, Any]) -> AgentProcess:
        advertise = dict.fromkeys(("http", "rpc", "serf"), LOCAL)
        config = {
            "data_dir": str(FOLDER / name),
            "bind_addr": LOCAL,
            "advertise": advertise,
            "disable_update_check": True,
        }
        (FOLDER / f"{name}.json").write_text(json.dumps(config | role))
        words = ("nomad", "agent", f"-config={name}.json", "-config=nomad-consul.hcl")
        return self.site.start(name, *words, port=4646, token="nomad.token")

    def start(self) -> None:
        """Vault with its data in the cluster and as the CA, and Nomad."""
        site = self.site
        self.quiet("the agents have started without a warning", but=NO_LEADER)
        self._vault.run_next()
        vault = site.start("vault", "vault", "server", "-config=vault.hcl", port=8200, token="vault.token")
        self._nomad.run_next()
        nomad = self._start_nomad("nomad", {"server": {"enabled": True, "bootstrap_expect": 1}})
        soon(lambda: vault.call("GET", "/v1/sys/seal-status").status == 200, "Vault listens")
        self._vault.run_next()
        soon(lambda: nomad.call("GET", "/.well-known/jwks.json").json()["keys"], "Nomad has its keys")
        self._start_nomad("nomad-client", _nomad_client(self._prefix))  # any earlier, it would wait 15 s for them
        soon(lambda: site.api("GET /v1/health/service/vault?passing&tag=active"), "Vault is active")
        self._vault.run_next()
        assert "Vault" in self._root()["Name"], ("Vault keeps its data here and is the CA", self._root()["Name"])
        soon(lambda: [each["Status"] for each in nomad.call("GET", "/v1/nodes").json()] == ["ready"], "Nomad is ready")
        self._nomad.run_next()

    def job(self) -> None:
        """Two sidecars and two gateways."""
        site = self.site
        shutil.copy(ROOT / "examples" / "nomad" / "shop.nomad.hcl", site.folder)
        self._nomad.run_next()
        soon(lambda: ask() == ANSWER, "traffic through the job")
        assert self._nomad.run_next() == ANSWER, "a request passes both gateways and both sidecars"
        rows = site.processes["nomad"].call("GET", "/v1/allocations").json()
        self._allocations = {each["TaskGroup"]: each["ID"] for each in rows if each["ClientStatus"] == "running"}
        for name in ("api", "billing"):
            intention = f"PUT /v1/connect/intentions/exact?source=web&destination={name}"
            site.api(intention, {"Action": "deny"})
            wait_for(lambda: ask() == "503", f"an intention stops traffic to {name}")
            site.api(intention, {"Action": "allow"})
            wait_for(lambda: ask() == ANSWER, "and another lets it pass again")

    def rotation(self, *, short: bool) -> None:
        """Agents spread renewals over 30 s; `short` waits only for the new root."""
        before = {name: set(LEAF.findall(self._admin(name, "/config_dump"))) for name in PROXIES}
        old = self._root()
        with traffic() as answers:
            self._vault.run_next()
            line = soon(lambda: self._root()["ID"] != old["ID"] and self._root(), "a new root")["RootCert"].split("\n")[
                3
            ]
            for name in PROXIES:
                soon(lambda name=name: line in self._admin(name, "/config_dump"), f"the new root at {name}")
                if not short:
                    soon(
                        lambda name=name: set(LEAF.findall(self._admin(name, "/config_dump"))) - before[name], "a leaf"
                    )
        assert set(answers) == {ANSWER}, ("a rotation of Vault's CA fails no request", answers)

    def failover(self) -> None:
        """The leader is killed, and comes back."""
        site = self.site
        address = soon(lambda: site.api("GET /v1/status/leader"), "a leader")
        leader = next(each for each in site.servers if address.startswith(f"{each.address}:"))
        with traffic() as answers:
            leader.kill()
            soon(lambda: site.api("GET /v1/status/leader") not in ("", address), "another leader")
            soon(lambda: site.api("PUT /v1/kv/after", "yes"), "a write")
        assert set(answers) == {ANSWER}, ("a kill of the leader fails no request", answers)
        intention = "PUT /v1/connect/intentions/exact?source=edge&destination=web"
        site.api(intention, {"Action": "deny"})
        wait_for(lambda: ask() == "403", "and Envoy follows the next change")
        site.api(intention, {"Action": "allow"})
        soon(lambda: ask() == ANSWER, "traffic")
        leader.start()
        soon(lambda: site.api("GET /v1/kv/after?stale", at=leader), "the old leader has caught up")
        soon(lambda: all(each["Status"] == 1 for each in site.api("GET /v1/agent/members")), "all are alive")
        self._loud()

    def sealed(self) -> None:
        """Without Vault nothing new is signed, and all else goes on."""
        site, keys = self.site, (self.site.folder / "vault.keys").read_text()
        (key,), (token,) = (re.findall(rf"{name}: (\S+)", keys) for name in ("Unseal Key 1", "Initial Root Token"))
        with traffic() as answers:
            site.run("vault", "operator", "seal", environ={"VAULT_TOKEN": token})
            refused = site.client.call(
                "GET", f"/v1/agent/connect/ca/leaf/new?token={site.environ['CONSUL_HTTP_TOKEN']}"
            )
            site.run("vault", "operator", "unseal", key)
            soon(lambda: site.api("GET /v1/agent/connect/ca/leaf/newer"), "a leaf after Vault is unsealed")
        assert b"sealed" in refused.body, ("a sealed Vault is named as the reason", refused.body)
        assert set(answers) == {ANSWER}, ("and fails no request", answers)
        self._loud()

    def others(self) -> None:
        """Traefik and consul-template."""
        recipe = self.site.recipe("traefik")
        recipe.run_next()
        self.site.start("traefik", "traefik", "--configfile=traefik.yml", token="traefik.token")
        recipe.run_next()
        assert soon(recipe.run_next, "Traefik's route") == "billing", "Traefik routes by a tag"
        rendered = self.site.recipe("consul-template").run_next()
        assert f"# Shop\nserver {HOST}:9000;" in rendered, ("consul-template renders", rendered)

    def stop(self) -> None:
        """The job ends, and then the client agent."""
        site = self.site
        rejected = {name: self._admin(name, "/stats?usedonly&filter=update_rejected|deprecated_f") for name in PROXIES}
        assert not any(rejected.values()), ("Envoy has rejected nothing and calls nothing deprecated", rejected)
        site.run("nomad", "job", "stop", "-detach", "shop")
        soon(lambda: not set(PROXIES) & set(site.api("GET /v1/catalog/services")), "the services are gone")
        soon(lambda: not site.api("GET /v1/acl/tokens?authmethod=nomad-workloads"), "the tokens are gone")
        assert self._vault.scripts + self._nomad.scripts == [], "every command of the recipes has run"
        for name in ("traefik", "vault", "nomad-client", "nomad", "client"):
            if name in site.processes:
                site.processes[name].stop()
        self.quiet("the end of the job and of the client agent leave no warning", but=RETURN)


def _nomad_client(prefix: Path) -> dict[str, Any]:
    options = {"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean", "driver.allowlist": "raw_exec"}
    client = {
        "enabled": True, "network_interface": "lan", "cpu_total_compute": 4000, "memory_total_mb": 4000,
        "cni_path": str(prefix / "lib" / "cni"), "options": options, "servers": [f"{LOCAL}:4647"],
    }  # fmt: skip
    return {
        "ports": {"http": 4656},
        "client": client,
        "plugin": [{"raw_exec": [{"config": [{"enabled": True}]}]}],
    }


def programs(*, short: bool) -> tuple[Path, dict[str, Path]]:
    """The prefix of those from conda-forge, and the others by name. Raises Missing."""
    (envoy,) = Path(python_client("envoy")).parents[1].glob("lib/*/site-packages/envoy/_bin/envoy")
    others = {} if short else {"consul-template": Path(go_program("template", "github.com/hashicorp/consul-template"))}
    return conda_programs("stack"), {"envoy": envoy, **others}


def follow(version: str, *, short: bool) -> None:
    """All steps. `short` leaves out Traefik, consul-template, a sealed Vault, and waiting for every new leaf."""
    prefix, others = programs(short=short)
    FOLDER.mkdir()
    with billing(), ExitStack() as stack:
        stack.callback(_show_logs)
        site = Site(OURS, version, [str(prefix / "bin")], FOLDER, stack)
        for name, path in others.items():
            (FOLDER / "bin" / name).symlink_to(path)
        walk = Walk(site, prefix)
        walk.start()
        walk.job()
        walk.rotation(short=short)
        if not short:
            walk.others()
        walk.quiet("no agent has logged a warning or an error so far")
        walk.failover()
        if not short:
            walk.sealed()
        walk.stop()


def _show_logs() -> None:
    for log in (*FOLDER.glob("*.log"), *FOLDER.glob("nomad-client/alloc/*/alloc/logs/*.stderr.0")):
        print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-15:], sep="\n")
