"""What test_ipc.py shares with other tests."""

import asyncio

from pyconsul_agent.errors import NetError, RPCError, UnknownMember
from pyconsul_agent.interfaces.ipc.handlers import IPCActions
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.telemetry.logging import LogStream, parse_level


class Agent:
    """A delegate with two LAN members, and actions that remember."""

    is_server = True
    encrypted = "false"

    def __init__(self):
        self.done = []
        self.console = []
        self.logs = LogStream(write=self.console.append, wall_ns=lambda: 0, level=parse_level("INFO"))
        self.actions = IPCActions(
            self.leave, lambda: self.done.append("reload"), lambda: {"a": {"b": "c"}}, self.monitor, self.logs.unmonitor
        )

    def monitor(self, level, wake):
        return self.logs.monitor(format="classic", level=parse_level(level), wake=wake, with_backlog=True)

    async def leave(self):
        await asyncio.sleep(11)
        self.done.append("leave")

    def lan_members(self):
        return [
            Member(name="a", address="10.0.0.1", port=8301, tags={"role": "node"}, status=MemberStatus.ALIVE),
            Member(name="b", address="fd00::2", port=8301, status=MemberStatus.FAILED),
        ]

    def wan_members(self):
        return [Member(name="a.dc1", address="10.0.0.1", port=8302, status=MemberStatus.ALIVE)]

    async def join_lan(self, addresses):
        if "10.9.9.9" in addresses:
            raise NetError("dial tcp 10.9.9.9:8301: connect: connection refused")
        return len(addresses)

    async def force_leave(self, node, *, prune=False):
        if node != "b":
            raise UnknownMember(f"agent: No node found with name '{node}'") if node == "nope" else RPCError("no")
        self.done.append(f"force-leave {node}")

    def stats(self):
        return {"serf_lan": {"encrypted": self.encrypted}}

    async def call(self, method, request):
        self.done.append((method.name, request))
        raise RPCError("Permission denied")
