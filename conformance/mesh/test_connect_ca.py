"""Connect's CA changes hands between a real server and ours in one cluster, and each signs with the other's key."""

from __future__ import annotations

import tempfile
from itertools import count

import pytest

from conformance.tls.certificates import describe
from pyconsul_agent.env import pem
from tests.support.agents import Agent, Start, leader_known, member_status
from tests.support.processes import OURS
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

FIRST, SECOND, THIRD = "127.25.22.11", "127.25.22.12", "127.25.22.13"
NEAR, FAR = "127.25.22.14", "127.25.22.15"
FLAGS = (
    "-server", "-hcl=connect{enabled=true}", '-hcl=performance{raft_multiplier=1 leave_drain_time="100ms"}',
    '-hcl=autopilot{server_stabilization_time="1s"}',
)  # fmt: skip
SECONDARY = ("-bootstrap", '-hcl=primary_datacenter="dc1"', *FLAGS)
NAMES = count()
ROOTS = "/v1/connect/ca/roots"


def test_ca_survives_handover_between_consul_and_pyconsul(start: Start, real: tuple[str, ...]) -> None:
    """Ours takes over a real CA and rotates it; a real server takes it back, and restores our archives.

    A secondary datacenter of ours is signed by the real leader; a real one by ours.
    """
    with tempfile.TemporaryDirectory(prefix="connect-ca-") as folder:
        theirs = start(real, "first", FIRST, "-bootstrap", *FLAGS)
        wait_for(lambda: _active(theirs), "the real server has a CA")
        first = _active(theirs)
        ours = start(OURS, "ours", SECOND, f"-retry-join={FIRST}", *FLAGS)
        near = start(OURS, "our-secondary", NEAR, "-datacenter=dc2", f"-retry-join-wan={FIRST}", *SECONDARY)
        theirs.send("/v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        _signs(near, first, certificates=2)
        wait_for(lambda: near.peek("/v1/config/service-defaults/db"), "and copies config entries")
        wait_for(lambda: ours.name in _voters(theirs), "ours has a vote")
        # One real server stays, as during a migration. It has no vote yet, so that ours wins the election.
        _stabilization(theirs, "1h")
        third = start(real, "third", THIRD, f"-retry-join={SECOND}", *FLAGS, "-hcl=performance{raft_multiplier=3}")
        wait_for(lambda: member_status(ours, third.name) == "alive", "ours knows the third")
        _hand_over(theirs, ours)
        _stabilization(ours, "1s")
        _signs(ours, first, certificates=1)
        refusal = ours.send("/v1/connect/intentions/exact?source=a&destination=b", {"Action": "deny"})
        if not any("ft_si" in each["Tags"] for each in ours.peek("/v1/agent/members") if each["Name"] == third.name):
            assert "read only" in str(refusal), ("intentions are not written beside a server before 1.9", refusal)

        config = {"PrivateKeyType": "ec", "PrivateKeyBits": 384, "LeafCertTTL": "72h", "IntermediateCertTTL": "8760h"}
        ours.send("/v1/connect/ca/configuration", {"Provider": "consul", "Config": config})
        second = _active(ours)
        far = start(real, "real-secondary", FAR, "-datacenter=dc3", f"-retry-join-wan={SECOND}", *SECONDARY)
        wait_for(lambda: _active(near) == _active(far) == second, "both secondaries have the new root")
        for agent in (near, far):
            _signs(agent, first, second, certificates=3)
            agent.kill()

        archive = f"{folder}/ours.snap"
        assert ours.command(OURS, "snapshot", "save", archive)[0] == 0, "ours saves an archive"
        _hand_over(ours, third)
        _signs(third, first, second, certificates=2)
        _restores(third, archive)


def _restores(theirs: Agent, archive: str) -> None:
    saved, done = _active(theirs), (0, "Restored snapshot\n")
    assert theirs.command(theirs.program, "snapshot", "restore", archive) == done, "the real command restores it"
    wait_for(lambda: _active(theirs) not in ("", saved), "without the key there is a new root")
    _signs(theirs, _active(theirs), certificates=1)
    assert theirs.command(OURS, "snapshot", "restore", archive) == done, "our command restores it"
    _signs(theirs, saved, certificates=2)


def _hand_over(giver: Agent, taker: Agent) -> None:
    before = giver.peek(ROOTS)
    wait_for(lambda: taker.name in _voters(giver), f"{taker.name} votes")
    giver.send("/v1/agent/leave")
    if not wait_for(lambda: leader_known(taker) == f"{taker.address}:8300", "and leads"):
        raise RuntimeError(f"{taker.name} has not taken over")
    wait_for(lambda: taker.peek(ROOTS) == before, "and has kept the roots")


def _signs(agent: Agent, *roots: str, certificates: int) -> None:
    """OpenSSL must accept a new leaf under each of the roots."""
    leaf = wait_for(lambda: agent.peek(f"/v1/agent/connect/ca/leaf/web{next(NAMES)}"), f"{agent.name} signs")
    for root in roots if leaf else ():
        distinct = len(set(pem.certificates(leaf["CertPEM"])))  # 1.8 sends its intermediate twice
        found = describe(leaf["CertPEM"], root)
        assert (found["verified"], distinct) == ("yes", certificates), "its leaf is valid"


def _stabilization(leader: Agent, time: str) -> None:
    path = "/v1/operator/autopilot/configuration"
    leader.send(path, {**leader.peek(path), "ServerStabilizationTime": time})


def _active(agent: Agent) -> str:
    return next((root["RootCert"] for root in (agent.get(ROOTS) or {}).get("Roots") or () if root["Active"]), "")


def _voters(agent: Agent) -> list[str]:
    servers = (agent.peek("/v1/operator/raft/configuration") or {}).get("Servers", ())
    return [server["Node"] for server in servers if server["Voter"]]
