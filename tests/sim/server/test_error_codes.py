"""An error that pyconsul defines keeps its type across RPC and HTTP, whatever its message says."""

import pytest

from pyconsul_agent.error_codes import CODE_HEADER, ErrorCode, has_code
from pyconsul_agent.errors import LivenessUnknown, NoLeader, RPCError, Unsupported, received_error
from pyconsul_agent.server.endpoints import key_expiry
from pyconsul_agent.wire import netrpc
from pyconsul_agent.wire.msgpack import decode
from tests.support.acl_cluster import simulate


def test_reworded_error_keeps_its_code_through_a_client_agent(monkeypatch):
    monkeypatch.setattr("pyconsul_agent.server.core.VERSION", "")  # without our tag, it counts as Consul
    monkeypatch.setattr(key_expiry, "EXPIRY_UNSUPPORTED", "new wording")

    async def scenario(site):
        client = await site.client(await site.server())
        response = await client.ask("PUT /v1/kv-expiry/a?expire-after=1m", "value")
        assert (response.status, response.headers[CODE_HEADER.lower()]) == (501, "unsupported")
        assert response.body.startswith(b"new wording: these servers run")

    simulate(scenario)


def test_both_response_encoders_include_error_code():
    header = netrpc.RequestHeader(7, "A.B")
    encoded = netrpc.encode_error(header, "text", LivenessUnknown.error_code)
    assert netrpc.echo_response(netrpc.encode_request(7, "A.B", b"")[1:], LivenessUnknown("text")) == encoded
    decoded = decode(netrpc.ResponseHeader, encoded.removesuffix(netrpc.EMPTY_BODY))
    assert type(received_error(decoded.error, decoded.code)) is LivenessUnknown


def test_consul_defined_errors_have_no_error_code():
    assert b"Code" not in netrpc.echo_response(netrpc.encode_request(7, "A.B", b"")[1:], NoLeader())


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        ("rpc error making call: keys cannot expire in this cluster: these servers run Consul", Unsupported),
        ("it is not certain yet that the machine is gone: m3 has just enrolled or returned", LivenessUnknown),
    ],
)
def test_error_type_is_inferred_from_older_release_message(message, kind):
    assert type(RPCError(message)) is kind


def test_unknown_code_falls_back_to_the_message():
    assert type(received_error("No cluster leader", "code-of-a-later-release")) is NoLeader


def test_error_code_takes_precedence_over_message_text():
    error = Unsupported('the machine "No cluster leader" runs Consul')
    assert has_code(error, ErrorCode.UNSUPPORTED)
    assert not has_code(error, ErrorCode.NO_LEADER)
