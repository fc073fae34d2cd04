"""Why there is no leader: one line and the data behind it."""

import asyncio

import pytest

from pyconsul_agent.raft.types import VoteRejection
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server.diagnosis import DiagnosisInputs, LeaderWatch, diagnose
from pyconsul_agent.structs.diagnosis import DiagnosedServer
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.structs.raft import Configuration, Server, Suffrage
from tests.support.memory_net import Clock, Recorder, run

ALIVE, FAILED = MemberStatus.ALIVE, MemberStatus.FAILED


def info(name, status=ALIVE, **fields):
    return ServerInfo(
        name=name, id=f"id-{name}", address=f"10.0.0.{name}", port=8300, datacenter="dc1", status=status, **fields
    )


def known_servers(*infos):
    return {server.id: server for server in infos}


def make_configuration(*names, nonvoters=()):
    rows = [Server(id=f"id-{name}", address=f"10.0.0.{name}:8300") for name in names]
    rows += [Server(id=f"id-{n}", address=f"10.0.0.{n}:8300", suffrage=Suffrage.NONVOTER) for n in nonvoters]
    return Configuration(servers=tuple(rows))


def make_inputs(configuration=Configuration(), found=(), **overrides):  # noqa: B008 -- frozen
    values = {"own_id": "id-1", "leader": "", "role": "Candidate", "term": 5, "last_index": 9} | overrides
    return DiagnosisInputs(configuration=configuration, known=known_servers(*found), **values)


def reason(*arguments, **overrides):
    return diagnose(make_inputs(*arguments, **overrides), 12.0).reason


def test_no_diagnosis_with_leader():
    diagnosis = diagnose(make_inputs(make_configuration("1"), [info("1")], leader="10.0.0.1:8300", role="Leader"), 99.0)
    assert (diagnosis.leader, diagnosis.reason, diagnosis.leaderless_s) == ("10.0.0.1:8300", "", 0.0)


def test_recovery_reports_awaited_survivor_despite_majority():
    text = reason(make_configuration("1", "2", "3"), [info("1"), info("2")], recovering=True)
    assert text.startswith("the recovery is waiting for every surviving server")
    assert "missing: 10.0.0.3:8300 (unknown)." in text


# --- before the first configuration -----------------------------------------------------------------------------


def test_missing_expected_servers_are_counted_and_listed():
    text = reason(found=[info("1", expect=3), info("2", expect=3), info("3", FAILED, expect=3)], expect=3)
    assert text == "-bootstrap-expect is waiting for 3 servers, 2 known: 1, 2"


def test_diagnosis_names_server_with_different_bootstrap_expect():
    text = reason(found=[info("1", expect=3), info("2", expect=5)], expect=3)
    assert text == "-bootstrap-expect is 3 here, but has a different value on 2"


def test_diagnosis_names_bootstrap_mode_server_despite_bootstrap_expect():
    assert reason(found=[info("1", expect=3), info("2", bootstrap=True)], expect=3) == (
        "-bootstrap-expect is set here, but 2 runs in bootstrap mode"
    )


def test_diagnosis_explains_missing_bootstrap_setting():
    assert reason(found=[info("1")]).startswith("this server has no raft configuration: it was started without")


# --- afterwards -------------------------------------------------------------------------------------------------


def test_unseen_servers_are_listed_from_saved_state():
    """All left, and the last one, which has everything, is not back."""
    names = {"id-3": "server3"}
    assert reason(make_configuration("3"), [info("1")], remembered=names) == (
        "this server is not a voter; the voters are server3; missing: server3 (unknown)"
    )
    text = reason(make_configuration("1", "3"), [info("1")], remembered=names, dial_errors={"id-3": "i/o timeout"})
    assert text.endswith("missing: server3 (i/o timeout)")


def test_lost_quorum_lists_missing_voters_with_reasons():
    servers = [info("1"), info("2", FAILED)]
    text = reason(make_configuration("1", "2", "3"), servers, dial_errors={"id-3": "DialRefused: connection refused"})
    assert text == (
        "no quorum: 2 of 3 voters are needed, 1 can be reached; missing: 2 (failed), "
        "10.0.0.3:8300 (DialRefused: connection refused)"
    )


def test_voters_unknown_to_gossip_count_as_missing():
    assert reason(make_configuration("1", "2", "3", "4"), [info("1"), info("2")]) == (
        "no quorum: 3 of 4 voters are needed, 2 can be reached; missing: 10.0.0.3:8300 (unknown), "
        "10.0.0.4:8300 (unknown)"
    )


def test_diagnosis_expects_election_with_two_of_three_voters_reachable():
    servers = [info("1"), info("2"), info("3", FAILED)]
    assert (
        reason(make_configuration("1", "2", "3"), servers)
        == "no cause is known yet: an election starts soon if a quorum of voters can be reached"
    )


def test_rejected_votes_are_reported_with_terms():
    servers = [info("1"), info("2"), info("3")]
    refusals = {"id-2": VoteRejection(5, 5), "id-3": VoteRejection(5, 8)}
    text = reason(make_configuration("1", "2", "3"), servers, refusals=refusals)
    assert text.startswith("votes refused: 2 (refused in term 5: it already has a leader, has voted for another")
    assert text.endswith("3 (refused: the voter is in term 8, but the request was for term 5)")


def test_diagnosis_on_nonvoter_lists_voters():
    text = reason(make_configuration("2", "3", nonvoters=("1",)), [info("1"), info("2"), info("3")])
    assert text == "this server is not a voter; the voters are 2, 3"


def test_diagnosis_lists_all_raft_and_gossip_servers():
    diagnosis = diagnose(
        make_inputs(make_configuration("1", "2"), [info("1"), info("9", expect=3)], dial_errors={"id-2": "refused"}),
        3.0004,
    )
    assert diagnosis.servers == (
        DiagnosedServer(name="1", id="id-1", address="10.0.0.1:8300", voter=True, gossip="alive"),
        DiagnosedServer(id="id-2", address="10.0.0.2:8300", voter=True, dial="refused"),
        DiagnosedServer(name="9", id="id-9", address="10.0.0.9:8300", gossip="alive", expect=3),
    )
    assert (diagnosis.quorum, diagnosis.bootstrapped, diagnosis.leaderless_s) == (2, True, 3.0)


# --- telling it -------------------------------------------------------------------------------------------------


class World:
    leader = ""

    def facts(self):
        return make_inputs(make_configuration("1"), [info("1")], leader=self.leader)


@pytest.mark.parametrize(("seconds", "lines"), [(9.9, 0), (10.5, 1), (35.0, 3)])
def test_missing_leader_is_logged_every_10s_with_reason(seconds, lines):
    log = Recorder()

    async def main():
        task = asyncio.create_task(LeaderWatch(World().facts, Clock(), log).run())
        await asyncio.sleep(seconds)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    run(main())
    assert log.messages("warn") == ["no cluster leader"] * lines


def test_leaderless_time_is_measured_from_leader_loss():
    world = World()

    async def main():
        watch = LeaderWatch(world.facts, Clock(), Recorder())
        await asyncio.sleep(50.0)
        watch.leader_changed("")
        await asyncio.sleep(2.0)
        return watch.diagnosis().leaderless_s

    assert run(main()) == pytest.approx(2.0)
