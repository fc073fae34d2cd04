"""What test_raft_peers.py shares with other tests."""

import asyncio

from pyconsul_agent.errors import DialRefused
from pyconsul_agent.runtime.raft.peers import Peers
from pyconsul_agent.structs.raft import (
    Server,
)
from tests.support.raft_cluster import Recorder

LEADER = Server(id="n1", address="10.0.0.1:8300")


class Events:
    def __init__(self):
        self.refusals = []
        self.replies = []

    def replied(self, sequence, reply):
        self.replies.append((sequence, reply))

    def reachable(self, server_id):
        pass

    def refused(self, server_id):
        self.refusals.append(server_id)


class Dying:
    """A host whose kernel accepts `accepted` more dials in the name of a process that is going."""

    def __init__(self, accepted):
        self.accepted = accepted
        self.dials = 0

    async def open(self, protocol, host, port, *, timeout_s):
        self.dials += 1
        if self.dials > self.accepted:
            raise DialRefused("refused")
        reader = asyncio.StreamReader()
        reader.feed_eof()
        return reader, Writer()


class Writer:
    def close(self):
        pass

    async def wait_closed(self):
        pass

    def is_closing(self):
        return False

    def get_write_buffer_size(self):
        return 0

    @property
    def transport(self):
        return self

    def abort(self):
        pass


def make_peers(host, events, **kwargs):
    async def open_snapshot(identity):
        raise AssertionError(identity)

    return Peers(
        dialer=host,
        resolve=lambda server: ("10.0.0.1", 8300),
        open_snapshot=open_snapshot,
        events=events,
        log=Recorder(),
        **kwargs,
    )
