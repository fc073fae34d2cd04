"""Shared setup for the version-dependent state tests."""

from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.state import system, virtual_ip
from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.wire.msgpack import pack
from pyconsul_agent.wire.snapshot_records import iter_records
from tests.unit.fsm.fsm_snapshot_support import machine, snapshot_bytes

FEATURES = (system.VIRTUAL_IPS, system.GATEWAY_VIRTUAL_IPS)
NATIVE = {"Connect": {"Native": True}}


def entry_request(kind, name, op="upsert", **fields):
    return pack(kind) + pack({"Op": op, "Entry": {"Kind": kind, "Name": name, **fields}})


def stream(*records):
    return pack({"LastIndex": 50}) + b"".join(bytes([kind]) + pack(value) for kind, value in records)


class Follower:
    """A state machine that is fed plain maps, as another implementation would write them."""

    def __init__(self, *features, snapshot=None):
        self.warnings, self.index, self.store = [], 100, Store()
        self.fsm = StateMachine(self.store, lambda: 0.0, warn=self.warnings.append)
        if snapshot:
            self.fsm.restore([snapshot])()
        for feature in features:
            self.apply(CommandType.SYSTEM_METADATA, {"Op": "upsert", "Entry": {"Key": feature, "Value": "true"}})

    def apply(self, kind, value):
        return self.apply_bytes(kind, pack(value))

    def apply_bytes(self, kind, body):
        self.index += 1
        result = self.fsm.apply(LogEntry(index=self.index, type=0, data=bytes([kind]) + body))
        assert machine(snapshot_bytes(self.fsm)).state_digest() == self.fsm.state_digest()
        return result

    def register(self, name, **fields):
        service = {"ID": name, "Service": name, "Port": 80, **fields}
        return self.apply(CommandType.REGISTER, {"Node": "n", "Service": service})

    def deregister(self, name):
        self.apply(CommandType.DEREGISTER, {"Node": "n", "ServiceID": name})

    def entry(self, *arguments, **fields):
        return self.apply(CommandType.CONFIG_ENTRY, entry_request(*arguments, **fields))

    def ips(self, *names):
        return [virtual_ip.address_of(self.store.tables, name) for name in names]

    def tagged(self, name):
        addresses = self.store.tables.services.get(service_key("n", name)).service.tagged_addresses
        return {tag: (tagged_address.address, tagged_address.port) for tag, tagged_address in (addresses or {}).items()}

    def records(self, *kinds):
        return [value for kind, value, _ in iter_records([snapshot_bytes(self.fsm)]) if kind in kinds]
