"""The size of the replies that an agent accepts from a server."""

from unittest.mock import Mock

from pyconsul_agent.runtime.rpc.session import Call
from pyconsul_agent.wire import netrpc
from pyconsul_agent.wire.msgpack import encode


def test_reply_may_exceed_the_limit_for_requests():
    session = Mock(scanner=netrpc.WholeValueCheck())
    stream = Mock()
    header = netrpc.encode_response(netrpc.RequestHeader(1, "KVS.List"), b"")
    Call(session, "KVS.List", netrpc.EMPTY_BODY, 60, Mock()).sent(stream, header)
    value = encode(bytes(2**20))
    count = netrpc.BODY_BYTES_MAX // 2**20 + 4
    array_header = b"\xdc" + count.to_bytes(2, "big")

    stream.tap(header + array_header)
    for _ in range(count):
        stream.tap(value)

    session.fail_call.assert_not_called()
    _, _, error, body, _ = session.complete_call.call_args.args
    assert error == ""
    assert len(body) == len(array_header) + count * len(value)
