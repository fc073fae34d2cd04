"""Which machines the leader admits. Each row differs from an admitted request in one fact."""

from unittest.mock import MagicMock

import pytest

from pyconsul_agent.env.derived_tokens import token_secret
from pyconsul_agent.errors import LivenessUnknown, NoLeader, RPCError
from pyconsul_agent.ops.cluster.enrollment.machine import vouchers
from pyconsul_agent.ops.cluster.enrollment.machine.grants import server_proof
from pyconsul_agent.ops.cluster.enrollment.server.admission import Admission
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.enrollment import AdmitRequest, Machine, StoredJoinToken, Takeover
from pyconsul_agent.wire.join_token import ID_CHARACTERS, secret_digest
from tests.unit.ops.enrollment.enrollment_guards_support import TRUST, Leader
from tests.unit.server.blocking_support import run

NOW, KEY, OTHER_KEY, SECRET = 1_000_000, "a" * 64, "b" * 64, b"secret"
TOKEN = StoredJoinToken(
    id=secret_digest(SECRET)[:ID_CHARACTERS], role="client", digest=secret_digest(SECRET), ends=NOW + 1
)
SERVER_TOKEN, EPHEMERAL_TOKEN = replace(TOKEN, role="server"), replace(TOKEN, retire_after_s=60)
CLIENT = Machine(name="m", role="client", fingerprint=KEY, signs_nonce=True)
EPHEMERAL = replace(CLIENT, join_token=TOKEN.id, retire_after_s=60)
NAMESAKE, SAME_KEY = replace(CLIENT, fingerprint=OTHER_KEY), replace(CLIENT, name="other")
PREDECESSOR = replace(EPHEMERAL, fingerprint=OTHER_KEY)
RESTORED = {"restored": 10, "takeover": Takeover(began=NOW)}
BARRED = {"restored": 10, "takeover": Takeover(began=NOW, barred=("m",))}


def request(**fields):
    return AdmitRequest(**{"name": "m", "fingerprint": KEY, "signs_nonce": True, **fields})


def voucher(machine, generation=5):
    return vouchers.issue(replace(TRUST, generation=generation), machine)


def admit(leader, request, *, is_ready=True):
    """Return the refusal, or else the role under which the requesting key is enrolled."""
    admission = Admission(
        leader.rows, leader.machine_list, leader.presence, MagicMock(), now=lambda: NOW, is_ready=lambda: is_ready
    )
    reply = run(admission.admit(request))
    if reply.refusal:
        return reply.refusal
    (machine,) = (machine for machine in leader.rows.machines() if machine.fingerprint == request.fingerprint)
    return f"admitted as {machine.role}"


JOIN = request(secret=SECRET)
RETURN, EPHEMERAL_RETURN = request(voucher=voucher(CLIENT)), request(voucher=voucher(EPHEMERAL))
AS_SERVER = request(agent_token=server_proof(TRUST, KEY))
WITH_AGENT_TOKEN = request(agent_token=token_secret("seed", KEY))
OK, SERVER, UNKNOWN, RETIRED = "admitted as client", "admitted as server", "does not know", "machine was retired"
CASES = {
    "valid token": ([TOKEN], {}, JOIN, OK),
    "invalid name": ([TOKEN], {}, replace(JOIN, name='a"b'), "not valid"),
    "invalid key": ([TOKEN], {}, replace(JOIN, fingerprint="zz"), "not valid"),
    "removed key": ([TOKEN], {"removed": (KEY,)}, JOIN, "was removed"),
    "unknown token": ([], {}, JOIN, "unknown or was revoked"),
    "token with only the same ID": ([replace(TOKEN, digest="0" * 64)], {}, JOIN, "unknown or was revoked"),
    "expired token": ([replace(TOKEN, ends=NOW)], {}, JOIN, "has expired"),
    "expired token, with a voucher": (
        [replace(TOKEN, ends=NOW)],
        {},
        replace(JOIN, voucher=voucher(EPHEMERAL)),
        "has expired",
    ),
    "expired ephemeral token, own machine": (
        [replace(EPHEMERAL_TOKEN, ends=NOW)],
        {},
        replace(JOIN, voucher=voucher(EPHEMERAL)),
        OK,
    ),
    "expired ephemeral token, other machine": (
        [replace(EPHEMERAL_TOKEN, ends=NOW)],
        {},
        replace(JOIN, voucher=voucher(CLIENT)),
        "has expired",
    ),
    "used-up token": ([replace(TOKEN, uses_max=1, spent=1)], {}, JOIN, "used up"),
    "used-up token, successor": ([replace(EPHEMERAL_TOKEN, uses_max=1), PREDECESSOR], {}, JOIN, OK),
    "name taken": ([TOKEN, replace(NAMESAKE, join_token=TOKEN.id)], {}, JOIN, "is taken"),
    "name taken under another token": ([EPHEMERAL_TOKEN, NAMESAKE], {}, JOIN, "is taken"),
    "key enrolled under another name": ([TOKEN, SAME_KEY], {}, JOIN, "is enrolled as other"),
    "key of a Consul agent": ([TOKEN, replace(CLIENT, ends=NOW)], {}, JOIN, "cluster credentials"),
    "name of a Consul agent": ([TOKEN, replace(NAMESAKE, ends=NOW)], {}, JOIN, "is taken"),
    "promotion": ([SERVER_TOKEN, CLIENT], {}, replace(JOIN, promotes=True), SERVER),
    "promotion with a client token": ([TOKEN, CLIENT], {}, replace(JOIN, promotes=True), "not valid for servers"),
    "promotion of a server": ([replace(CLIENT, role="server")], {}, replace(JOIN, promotes=True), SERVER),
    "promotion that a restore undid": ([CLIENT], {}, AS_SERVER, SERVER),
    "that promotion while a server is removed": ([CLIENT], {"removal": "server"}, AS_SERVER, OK),
    "return with a voucher": ([], {}, RETURN, OK),
    "return without proof": ([], {}, request(), UNKNOWN),
    "return with another key's voucher": ([], {}, request(voucher=voucher(NAMESAKE)), UNKNOWN),
    "return while a server is removed": ([], {"removal": "server"}, AS_SERVER, UNKNOWN),
    "return from before the horizon": ([], {"horizon": 6}, RETURN, "was removed"),
    "return under a barred name": ([], BARRED, RETURN, "was removed"),
    "return under a taken name": ([NAMESAKE], {}, RETURN, UNKNOWN),
    "return with an enrolled key": ([SAME_KEY], {}, RETURN, UNKNOWN),
    "return of a server": ([], {}, AS_SERVER, SERVER),
    "return of a listed server": ([], {"servers": (KEY,)}, RETURN, SERVER),
    "return with an agent token": ([], {}, WITH_AGENT_TOKEN, UNKNOWN),
    "ephemeral return after a restore": ([], RESTORED, EPHEMERAL_RETURN, OK),
    "ephemeral return without a restore": ([], {"takeover": Takeover(began=NOW)}, EPHEMERAL_RETURN, RETIRED),
    "ephemeral return long after the restore": (
        [],
        {"restored": 10, "takeover": Takeover(began=1)},
        EPHEMERAL_RETURN,
        RETIRED,
    ),
    "ephemeral return while a server is removed": ([], {**RESTORED, "removal": "server"}, EPHEMERAL_RETURN, RETIRED),
    "ephemeral return under a barred name": ([], BARRED, EPHEMERAL_RETURN, RETIRED),
    "ephemeral return under a permanent name": ([NAMESAKE], RESTORED, EPHEMERAL_RETURN, RETIRED),
    "ephemeral return under an ephemeral name": ([PREDECESSOR], RESTORED, EPHEMERAL_RETURN, OK),
    "ephemeral return with an enrolled key": ([SAME_KEY], RESTORED, EPHEMERAL_RETURN, RETIRED),
}


@pytest.mark.parametrize("case", CASES)
def test_admission_matches_rule_table(case):
    rows, trust, request, expected = CASES[case]
    assert expected in admit(Leader(*rows, **trust), request)


@pytest.mark.parametrize(("is_ready", "generation"), [(False, 10), (True, 0)])
def test_admission_requires_ready_leader(is_ready, generation):
    with pytest.raises(NoLeader):
        admit(Leader(TOKEN, generation=generation), JOIN, is_ready=is_ready)


def test_name_is_reserved_until_removal_completes():
    with pytest.raises(RPCError, match="has not finished yet"):
        admit(Leader(TOKEN, leaving=("M",)), JOIN)


def test_admission_fails_if_token_is_revoked_mid_request():
    leader = Leader(TOKEN)

    async def revoke():
        await leader.rows.delete(TOKEN)

    leader.while_waiting = revoke
    assert "unknown or was revoked" in admit(leader, JOIN)


@pytest.mark.parametrize("event", ["is_alive", "may_be_arriving", "replaced"])
def test_name_is_not_reassigned_while_holder_may_be_alive(event):
    leader = Leader(EPHEMERAL_TOKEN, PREDECESSOR)

    async def replace_holder():
        await leader.rows.put(replace(PREDECESSOR, fingerprint="c" * 64))

    if event == "replaced":
        leader.while_waiting = replace_holder
    else:
        getattr(leader.presence, event).return_value = True
    with pytest.raises(LivenessUnknown):
        admit(leader, JOIN)


@pytest.mark.parametrize(("generation", "expected"), [(10, "taken by a running machine"), (5, OK)])
def test_returning_machine_loses_name_only_to_holder_in_restored_cluster(generation, expected):
    leader = Leader(PREDECESSOR, **RESTORED)
    leader.presence.is_alive.return_value, leader.presence.generation.return_value = True, generation
    assert expected in admit(leader, EPHEMERAL_RETURN)


@pytest.mark.parametrize(
    ("token", "is_published"),
    [
        (replace(TOKEN, uses_max=1), True),
        (replace(TOKEN, uses_max=2), False),
        (replace(EPHEMERAL_TOKEN, uses_max=1), False),
    ],
)
def test_machine_list_is_published_on_last_use_of_non_ephemeral_token(token, is_published):
    leader = Leader(token)
    assert admit(leader, JOIN) == OK
    assert leader.machine_list.publish.called == is_published


def test_admission_waits_for_barrier_before_reporting_retirement():
    leader = Leader()

    async def catch_up():
        await leader.rows.put(EPHEMERAL)

    leader.while_waiting = catch_up
    assert admit(leader, EPHEMERAL_RETURN) == OK


def test_running_holder_keeps_name_against_any_join_token():
    leader = Leader(EPHEMERAL_TOKEN, PREDECESSOR, **RESTORED)
    leader.presence.is_alive.return_value, leader.presence.generation.return_value = True, 5
    with pytest.raises(LivenessUnknown):
        admit(leader, JOIN)


@pytest.mark.parametrize(
    ("rows", "asked", "calls"),
    [
        pytest.param([EPHEMERAL_TOKEN, PREDECESSOR], JOIN, ["count_departure"], id="successor"),
        pytest.param(
            [replace(SERVER_TOKEN, uses_max=1), CLIENT],
            replace(JOIN, promotes=True),
            ["record_token_use", "publish"],
            id="promotion",
        ),
        pytest.param(
            [replace(TOKEN, uses_max=1), replace(CLIENT, join_token=TOKEN.id, signs_nonce=False)],
            request(),
            [],
            id="upgraded machine",
        ),
    ],
)
def test_replacing_a_row_updates_only_the_affected_counters(rows, asked, calls):
    leader = Leader(*rows)
    assert admit(leader, asked).startswith("admitted")
    assert [name for name, _, _ in leader.machine_list.method_calls] == calls


def test_unsigned_request_leaves_signs_nonce_unset():
    leader = Leader(replace(CLIENT, signs_nonce=False))
    admit(leader, request(signs_nonce=False))
    assert not leader.rows.machine("m").signs_nonce
