"""What test_subscribe.py shares with other tests."""

import asyncio
from contextlib import aclosing, asynccontextmanager

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, TrailersReceived
from h2.settings import SettingCodes

from conformance.vectors.check_rpc_subscribe import commit
from pyconsul_agent.acl.resolved import UnrestrictedResolver
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.grpc_client import GRPCPool
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.runtime.rpc.server import RPCServer
from pyconsul_agent.server.grpc.streaming import Streaming
from pyconsul_agent.server.membership.directory import ServerDirectory
from pyconsul_agent.state import registration
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.catalog import NodeService, Weights
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import RegisterRequest
from pyconsul_agent.structs.subscribe import SubscribeRequest, Topic
from pyconsul_agent.wire.grpc import MessageSplitter, encode_message
from pyconsul_agent.wire.subscribe import EVENT, PATH, REQUEST
from tests.support.memory_net import Clock, MemoryNet, Recorder

SERVER = ServerAddress("s1", "127.0.0.1", 8300, "dc1")
HEALTH, CONNECT = Topic.SERVICE_HEALTH, Topic.SERVICE_HEALTH_CONNECT


def register(name, number=1, node="n1", port=80, status=None, **fields):
    service = NodeService(
        id=f"{name}{number}", service=name, port=port, weights=Weights(passing=1, warning=1), **fields
    )
    check = status and HealthCheck(node=node, check_id=f"c-{name}{number}", status=status, service_id=service.id)
    request = RegisterRequest(datacenter="dc1", node=node, address="10.0.0.1", service=service, check=check or None)
    return lambda txn: registration.register(txn, request)


def deregister(name, number=1, node="n1"):
    return lambda txn: registration.deregister(txn, node, f"{name}{number}", "")


class World:
    def __init__(self):
        self.network = {}
        self.log = Recorder()
        self.store = Store()
        self.net = MemoryNet("127.0.0.2", self.network)
        local_net = MemoryNet("127.0.0.1", self.network)
        self.directory = ServerDirectory("dc1", "s1")
        self.settled = True
        self.streaming = Streaming(
            ServerDialer(local_net),
            Clock(),
            self.log,
            self.store,
            self.directory,
            UnrestrictedResolver(),
            datacenter="dc1",
            is_readable=lambda: self.settled,
        )
        self.server = RPCServer(local_net, Clock(), self.log, None, grpc=self.streaming.serve)
        self.pool = GRPCPool(ServerDialer(self.net), Clock(), self.log)
        self.index = 10

    def write(self, *commands):
        for command in commands:
            self.index += 1
            commit(self.store, [(self.index, command)])

    def subscribe(self, key="web", topic=HEALTH, **fields):
        request = SubscribeRequest(topic=topic, key=key, **fields)
        return aclosing(decode_events(self.pool.call(SERVER, PATH, REQUEST.encode(request))))

    @asynccontextmanager
    async def raw(self, **settings):
        """An h2 client on a connection of its own, and its reader and writer."""
        from pyconsul_agent.env.base import open_stream

        reader, writer = await open_stream(self.net, "127.0.0.1", 8300)
        client = RawClient(reader, writer, settings)
        try:
            yield client
        finally:
            writer.close()


async def decode_events(messages):
    async with aclosing(messages):
        async for message in messages:
            yield EVENT.decode(message)


class RawClient:
    """A gRPC client as the specification describes it, on h2 alone."""

    def __init__(self, reader, writer, settings):
        self.reader, self.writer = reader, writer
        self.h2 = H2Connection(H2Configuration(client_side=True))
        self.h2.initiate_connection()
        if settings:
            self.h2.update_settings({getattr(SettingCodes, name): value for name, value in settings.items()})
        self.events = []
        writer.write(b"\x08")
        self.flush()

    def flush(self):
        self.writer.write(self.h2.data_to_send())

    def call(self, body=None, path=PATH, end=True, **headers):
        number = self.h2.get_next_available_stream_id()
        request_headers = {
            ":method": "POST", ":scheme": "http", ":path": path, ":authority": "server.dc1",
            "content-type": "application/grpc", "te": "trailers",
        } | {name.replace("_", "-"): value for name, value in headers.items()}  # fmt: skip
        self.h2.send_headers(number, list(request_headers.items()))
        if body is not None:
            self.h2.send_data(number, body, end_stream=end)
        self.flush()
        return number

    def subscribe(self, **fields):
        return self.call(encode_message(REQUEST.encode(SubscribeRequest(**{"topic": 1, "key": "web"} | fields))))

    async def read(self, seconds=1.0, credit=True):
        """All events of a while; whether the connection is still open."""
        try:
            async with asyncio.timeout(seconds):
                while data := await self.reader.read(65536):
                    for event in self.h2.receive_data(data):
                        self.events.append(event)
                        if credit and isinstance(event, DataReceived):
                            self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                    self.flush()
                return False
        except TimeoutError:
            return True
        except ConnectionResetError:
            return False

    def messages(self, number):
        cutter = MessageSplitter()
        body = [e.data for e in self.events if isinstance(e, DataReceived) and e.stream_id == number]
        return [EVENT.decode(message) for data in body for message in cutter.feed(data)]

    def status(self, number):
        for event in self.events:
            if isinstance(event, (ResponseReceived, TrailersReceived)) and event.stream_id == number:
                headers = {_text(name): _text(value) for name, value in event.headers}
                if "grpc-status" in headers:
                    return int(headers["grpc-status"]), headers.get("grpc-message", "")
        return None


def _text(value):
    return value.decode() if isinstance(value, bytes) else value
