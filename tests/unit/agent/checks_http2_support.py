"""What test_checks_http2.py shares with other tests."""

import h2.config
import h2.connection
import h2.events


def message(status):
    body = b"\x08" + bytes([status]) if status else b""
    return b"\0" + len(body).to_bytes(4, "big") + body


def grpc_server(answers, scheme="http"):
    """Answers the health question by service name: (body, trailers), or None to say nothing."""

    async def serve(reader, writer):
        wire = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="utf-8"))
        wire.initiate_connection()
        request_body = b""
        while True:
            writer.write(wire.data_to_send())
            data = await reader.read(10_000)
            if not data:
                writer.close()
                return
            for event in wire.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    assert dict(event.headers)[":path"] == "/grpc.health.v1.Health/Check"
                    assert dict(event.headers)[":scheme"] == scheme
                elif isinstance(event, h2.events.DataReceived):
                    request_body += event.data
                elif (
                    isinstance(event, h2.events.StreamEnded)
                    and (response := answers[request_body[7:].decode()]) is not None
                ):
                    body, trailers = response
                    wire.send_headers(event.stream_id, [(":status", "200"), ("content-type", "application/grpc")])
                    wire.send_data(event.stream_id, body)
                    wire.send_headers(event.stream_id, trailers, end_stream=True)

    return serve


OK = [("grpc-status", "0")]
