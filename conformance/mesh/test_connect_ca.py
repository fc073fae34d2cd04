"""Connect's CA changes hands between a real server and ours in one cluster, and each signs with the other's key."""

from __future__ import annotations

import tempfile
from itertools import count

import pytest

from conformance.tls.certificates import describe
from pyconsul_agent.tls import pem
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
        real_server = start(real, "first", FIRST, "-bootstrap", *FLAGS)
        wait_for(lambda: _active(real_server), "the real server has a CA")
        first = _active(real_server)
        our_server = start(OURS, "ours", SECOND, f"-retry-join={FIRST}", *FLAGS)
        our_secondary = start(OURS, "our-secondary", NEAR, "-datacenter=dc2", f"-retry-join-wan={FIRST}", *SECONDARY)
        real_server.send("/v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        _assert_signs(our_secondary, first, certificates=2)
        wait_for(lambda: our_secondary.peek("/v1/config/service-defaults/db"), "and copies config entries")
        wait_for(lambda: our_server.name in _voter_names(real_server), "ours has a vote")
        # One real server stays, as during a migration. It has no vote yet, so that ours wins the election.
        _stabilization(real_server, "1h")
        third = start(real, "third", THIRD, f"-retry-join={SECOND}", *FLAGS, "-hcl=performance{raft_multiplier=3}")
        wait_for(lambda: member_status(our_server, third.name) == "alive", "ours knows the third")
        _hand_over(real_server, our_server)
        _stabilization(our_server, "1s")
        _assert_signs(our_server, first, certificates=1)
        refusal = our_server.send("/v1/connect/intentions/exact?source=a&destination=b", {"Action": "deny"})
        if not any(
            "ft_si" in member["Tags"] for member in our_server.peek("/v1/agent/members") if member["Name"] == third.name
        ):
            assert "read only" in str(refusal), ("intentions are not written beside a server before 1.9", refusal)

        config = {"PrivateKeyType": "ec", "PrivateKeyBits": 384, "LeafCertTTL": "72h", "IntermediateCertTTL": "8760h"}
        our_server.send("/v1/connect/ca/configuration", {"Provider": "consul", "Config": config})
        second = _active(our_server)
        real_secondary = start(real, "real-secondary", FAR, "-datacenter=dc3", f"-retry-join-wan={SECOND}", *SECONDARY)
        wait_for(
            lambda: _active(our_secondary) == _active(real_secondary) == second, "both secondaries have the new root"
        )
        for agent in (our_secondary, real_secondary):
            _assert_signs(agent, first, second, certificates=3)
            agent.kill()

        archive = f"{folder}/ours.snap"
        assert our_server.command(OURS, "snapshot", "save", archive)[0] == 0, "ours saves an archive"
        key_flag = f"-ca-key-file={folder}/consul-ca.key"
        assert our_server.command(OURS, "snapshot", "save", key_flag, f"{archive}.encrypted")[0] == 0
        _hand_over(our_server, third)
        _assert_signs(third, first, second, certificates=2)
        _check_restore(third, archive)


def _check_restore(real_server: Agent, archive: str) -> None:
    saved_root, done = _active(real_server), (0, "Restored snapshot\n")
    encrypted_archive = f"{archive}.encrypted"
    assert real_server.command(real_server.program, "snapshot", "restore", encrypted_archive) == done
    wait_for(lambda: _active(real_server) not in ("", saved_root), "without the key there is a new root")
    _assert_signs(real_server, _active(real_server), certificates=1)
    assert real_server.command(OURS, "snapshot", "restore", encrypted_archive) == done, "our command decrypts it"
    _assert_signs(real_server, saved_root, certificates=2)
    assert real_server.command(OURS, "snapshot", "restore", "-skip-encrypted-ca", encrypted_archive) == done
    wait_for(lambda: _active(real_server) not in ("", saved_root), "a skipped CA is replaced")
    assert real_server.command(real_server.program, "snapshot", "restore", archive) == done, "one file is enough"
    _assert_signs(real_server, saved_root, certificates=2)


def _hand_over(old_leader: Agent, new_leader: Agent) -> None:
    before = old_leader.peek(ROOTS)
    wait_for(lambda: new_leader.name in _voter_names(old_leader), f"{new_leader.name} votes")
    old_leader.send("/v1/agent/leave")
    if not wait_for(lambda: leader_known(new_leader) == f"{new_leader.address}:8300", "and leads"):
        raise RuntimeError(f"{new_leader.name} has not taken over")
    wait_for(lambda: new_leader.peek(ROOTS) == before, "and has kept the roots")


def _assert_signs(agent: Agent, *roots: str, certificates: int) -> None:
    """OpenSSL must accept a new leaf under each of the roots."""
    leaf = wait_for(lambda: agent.peek(f"/v1/agent/connect/ca/leaf/web{next(NAMES)}"), f"{agent.name} signs")
    for root in roots if leaf else ():
        distinct = len(set(pem.certificates(leaf["CertPEM"])))  # 1.8 sends its intermediate twice
        description = describe(leaf["CertPEM"], root)
        assert (description["verified"], distinct) == ("yes", certificates), "its leaf is valid"


def _stabilization(leader: Agent, time: str) -> None:
    path = "/v1/operator/autopilot/configuration"
    leader.send(path, {**leader.peek(path), "ServerStabilizationTime": time})


def _active(agent: Agent) -> str:
    return next((root["RootCert"] for root in (agent.get(ROOTS) or {}).get("Roots") or () if root["Active"]), "")


def _voter_names(agent: Agent) -> list[str]:
    servers = (agent.peek("/v1/operator/raft/configuration") or {}).get("Servers", ())
    return [server["Node"] for server in servers if server["Voter"]]
