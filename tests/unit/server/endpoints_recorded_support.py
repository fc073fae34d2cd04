"""What test_endpoints_recorded.py shares with other tests."""

from pyconsul_agent.structs.raft import LogEntry


class DirectProposer:
    """Applies commands at once, as a leader of one would."""

    is_leader = True

    def __init__(self, machine):
        self.machine = machine
        self.index = 3

    async def apply(self, kind, body):
        self.index += 1
        return self.machine.apply(LogEntry(index=self.index, term=2, type=0, data=bytes([kind]) + body))

    async def barrier(self):
        return None


class FakeLeadership:
    is_leader = True
    leader_address = "127.0.0.1:8300"
    last_contact_s = 0.0
    lease_valid = True

    async def verify(self):
        return None
