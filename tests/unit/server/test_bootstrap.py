"""Servers that expect each other bootstrap at the same time."""

import pytest

from pyconsul_agent.server.membership.bootstrap import Bootstrapper
from pyconsul_agent.structs.member import Member, MemberStatus
from tests.support.memory_net import Recorder, run


class Raft:
    last_index = term = 0
    voters = None

    async def bootstrap(self, configuration):
        if self.term:
            raise ValueError("bootstrap only works on new clusters")
        self.voters = [server.id for server in configuration.servers]


def member(name):
    tags = {"role": "consul", "dc": "dc1", "id": name, "port": "8300", "vsn": "2", "build": "1.10.11:", "expect": "2"}
    return Member(name=name, address="10.0.0.2", port=8301, tags=tags, status=MemberStatus.ALIVE)


@pytest.mark.parametrize(("term_meanwhile", "voters"), [(0, ["me", "other"]), (2, None)])
def test_concurrent_bootstrap_logs_no_error(term_meanwhile, voters):
    raft, log, members = Raft(), Recorder(), [member("me"), member("other")]

    class Pool:
        async def call(self, server, method, request):
            raft.term = term_meanwhile
            return []

    bootstrapper = Bootstrapper(raft, Pool(), log, expect=2, datacenter="dc1", own_name="me", members=lambda: members)
    run(bootstrapper.maybe_bootstrap())
    assert (raft.voters, bootstrapper.expect, log.messages("error")) == (voters, 0, [])
