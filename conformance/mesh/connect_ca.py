"""Connect's CA changes hands between a real server and ours in one cluster, and each signs with the other's key."""

from __future__ import annotations

import tempfile
from itertools import count

from conformance.agents import Agent, Checks, cluster, leader_known, member_status
from conformance.tls.certificates import describe
from pyconsul_agent.env import pem
from tests.support.processes import OURS

FIRST, SECOND, THIRD = "127.25.22.11", "127.25.22.12", "127.25.22.13"
NEAR, FAR = "127.25.22.14", "127.25.22.15"
FLAGS = (
    "-server", "-hcl=connect{enabled=true}", '-hcl=performance{raft_multiplier=1 leave_drain_time="100ms"}',
    '-hcl=autopilot{server_stabilization_time="1s"}',
)  # fmt: skip
SECONDARY = ("-bootstrap", '-hcl=primary_datacenter="dc1"', *FLAGS)
NAMES = count()
ROOTS = "/v1/connect/ca/roots"


def connect_ca(checks: Checks, real: tuple[str, ...]) -> None:
    """Ours takes over a real CA and rotates it; a real server takes it back, and restores our archives.

    A secondary datacenter of ours is signed by the real leader; a real one by ours.
    """
    with cluster(checks) as start, tempfile.TemporaryDirectory(prefix="connect-ca-") as folder:
        theirs = start(real, "first", FIRST, "-bootstrap", *FLAGS)
        checks.until("the real server has a CA", lambda: _active(theirs), 60)
        first = _active(theirs)
        ours = start(OURS, "ours", SECOND, f"-retry-join={FIRST}", *FLAGS)
        near = start(OURS, "our-secondary", NEAR, "-datacenter=dc2", f"-retry-join-wan={FIRST}", *SECONDARY)
        theirs.put("/v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        _signs(checks, near, first, certificates=2)
        checks.until("and copies config entries", lambda: near.get("/v1/config/service-defaults/db"), 90)
        checks.until("ours has a vote", lambda: ours.name in _voters(theirs), 60)
        # One real server stays, as during a migration. It has no vote yet, so that ours wins the election.
        _stabilization(theirs, "1h")
        third = start(real, "third", THIRD, f"-retry-join={SECOND}", *FLAGS, "-hcl=performance{raft_multiplier=3}")
        checks.until("ours knows the third", lambda: member_status(ours, third.name) == "alive", 60)
        _hand_over(checks, theirs, ours)
        _stabilization(ours, "1s")
        _signs(checks, ours, first, certificates=1)
        refusal = ours.put("/v1/connect/intentions/exact?source=a&destination=b", {"Action": "deny"})
        if not any("ft_si" in each["Tags"] for each in ours.get("/v1/agent/members") if each["Name"] == third.name):
            checks.note("intentions are not written beside a server before 1.9", "read only" in str(refusal), refusal)

        config = {"PrivateKeyType": "ec", "PrivateKeyBits": 384, "LeafCertTTL": "72h", "IntermediateCertTTL": "8760h"}
        ours.put("/v1/connect/ca/configuration", {"Provider": "consul", "Config": config})
        second = _active(ours)
        far = start(real, "real-secondary", FAR, "-datacenter=dc3", f"-retry-join-wan={SECOND}", *SECONDARY)
        checks.until("both secondaries have the new root", lambda: _active(near) == _active(far) == second, 90)
        for agent in (near, far):
            _signs(checks, agent, first, second, certificates=3)
            agent.kill()

        archive = f"{folder}/ours.snap"
        checks.equal("ours saves an archive", ours.command(OURS, "snapshot", "save", archive)[0], 0)
        _hand_over(checks, ours, third)
        _signs(checks, third, first, second, certificates=2)
        _restores(checks, third, archive)


def _restores(checks: Checks, theirs: Agent, archive: str) -> None:
    saved, done = _active(theirs), (0, "Restored snapshot\n")
    checks.equal("the real command restores it", theirs.command(theirs.program, "snapshot", "restore", archive), done)
    checks.until("without the key there is a new root", lambda: _active(theirs) not in ("", saved), 30)
    _signs(checks, theirs, _active(theirs), certificates=1)
    checks.equal("our command restores it", theirs.command(OURS, "snapshot", "restore", archive), done)
    _signs(checks, theirs, saved, certificates=2)


def _hand_over(checks: Checks, giver: Agent, taker: Agent) -> None:
    before = giver.get(ROOTS)
    checks.until(f"{taker.name} votes", lambda: taker.name in _voters(giver), 60)
    giver.put("/v1/agent/leave")
    if not checks.until("and leads", lambda: leader_known(taker) == f"{taker.address}:8300", 60):
        raise RuntimeError(f"{taker.name} has not taken over")
    checks.until("and has kept the roots", lambda: taker.get(ROOTS) == before, 30)


def _signs(checks: Checks, agent: Agent, *roots: str, certificates: int) -> None:
    """OpenSSL must accept a new leaf under each of the roots."""
    leaf = checks.until(f"{agent.name} signs", lambda: agent.get(f"/v1/agent/connect/ca/leaf/web{next(NAMES)}"), 60)
    for root in roots if leaf else ():
        distinct = len(set(pem.certificates(leaf["CertPEM"])))  # 1.8 sends its intermediate twice
        found = describe(leaf["CertPEM"], root)
        checks.equal("its leaf is valid", (found["verified"], distinct), ("yes", certificates))


def _stabilization(leader: Agent, time: str) -> None:
    path = "/v1/operator/autopilot/configuration"
    leader.put(path, {**leader.get(path), "ServerStabilizationTime": time})


def _active(agent: Agent) -> str:
    return next((root["RootCert"] for root in (agent.get(ROOTS) or {}).get("Roots") or () if root["Active"]), "")


def _voters(agent: Agent) -> list[str]:
    servers = (agent.get("/v1/operator/raft/configuration") or {}).get("Servers", ())
    return [server["Node"] for server in servers if server["Voter"]]
