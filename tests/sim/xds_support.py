"""What test_sidecars.py shares with other tests."""

import asyncio
from contextlib import asynccontextmanager, suppress

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, TrailersReceived

from conformance.differences.xds_stream import Stream
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.wire import grpc, xds
from pyconsul_agent.wire.protobuf import Message, RepeatedNested, RepeatedText, Text, bytes_field, number_field
from tests.support.acl_cluster import ROOT

ON = {"connect": {"enabled": True}, "ports": {"grpc": 8502}}
REGISTER, SIDECAR, PUBLIC = "PUT /v1/agent/service/register", "web-sidecar-proxy", "public_listener:0.0.0.0:21000"
SOMEBODY_MAY = "consul-intentions-layer4"
RESOURCE = Message(lambda name, body: (name, body), Text(3, "name"), Text(2, "body"))
RESPONSE = Message(dict, RepeatedNested(2, "resources", RESOURCE), Text(5, "nonce"), RepeatedText(6, "removed"))


class Subscriber:
    """Accepts resources of one type, unless they contain `rejects`.

    `held` has their bytes as text; `status` is how the stream ended.
    """

    def __init__(self, writer, kind, token):
        self.held, self.status, self.rejects = {}, None, None
        self._writer, self._kind = writer, kind
        self._h2 = H2Connection(H2Configuration(header_encoding="ascii"))
        self._h2.initiate_connection()
        head = {":method": "POST", ":scheme": "http", ":path": xds.PATH, ":authority": "agent"}
        self._h2.send_headers(1, [*head.items(), ("content-type", "application/grpc"), ("x-consul-token", token)])

    def send(self, fields):
        self._h2.send_data(1, grpc.encode_message(bytes_field(2, self._kind.encode()) + fields))
        self._writer.write(self._h2.data_to_send())

    async def read(self, reader):
        cutter = grpc.MessageSplitter()
        while data := await reader.read(65536):
            for event in self._h2.receive_data(data):
                if isinstance(event, ResponseReceived | TrailersReceived) and event.stream_ended:
                    self.status = grpc.decode_status(dict(event.headers))
                elif isinstance(event, DataReceived):
                    self._h2.acknowledge_received_data(event.flow_controlled_length, 1)
                    for response in map(RESPONSE.decode, cutter.feed(event.data)):
                        self._answer(response)
            self._writer.write(self._h2.data_to_send())

    def _answer(self, response):
        nonce, resources = bytes_field(6, response["nonce"].encode()), dict(response.get("resources", ()))
        if self.rejects and any(self.rejects in body for body in resources.values()):
            self.send(nonce + bytes_field(7, bytes_field(2, b"cannot use that")))
            return
        self.held.update(resources)
        for name in response.get("removed", ()):
            self.held.pop(name, None)
        self.send(nonce)


@asynccontextmanager
async def open_subscription(site, api, proxy=SIDECAR, token=ROOT, minor=40, kind=xds.LISTENERS, more=b""):
    reader, writer = await open_stream(site.env.net, api.node.ip, 8502)
    stream = Subscriber(writer, kind, token)
    version = bytes_field(8, bytes_field(1, number_field(1, 1) + number_field(2, minor)))
    stream.send(bytes_field(1, bytes_field(1, proxy.encode()) + version) + more)
    reading = asyncio.create_task(stream.read(reader))
    await asyncio.sleep(5)
    yield stream
    writer.close()
    await reading
    await asyncio.sleep(1)
    assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("proxy ")]


async def fetch_resources(net, ip, proxy, token=ROOT):
    """Return the decoded resources that a new Envoy gets, by type and name."""
    await asyncio.sleep(3)
    stream = Stream(proxy, token)
    reader, writer = await open_stream(net, ip, 8502)
    with suppress(TimeoutError):
        while not stream.is_complete:
            writer.write(stream.outgoing())
            stream.feed(await asyncio.wait_for(reader.read(65536), 10))
    writer.close()
    return stream.held


def web(**proxy):
    return {"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Proxy": proxy}}}
