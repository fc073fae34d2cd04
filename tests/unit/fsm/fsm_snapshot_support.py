"""What test_fsm_snapshot.py shares with other tests."""

import tarfile
from pathlib import Path

from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.state.store import Store

VECTORS = Path(__file__).resolve().parents[3] / "conformance" / "vectors" / "raft"
SNAPSHOTS = ("snapA", "snapB", "snap_case_rename")


def read_state_stream(name):
    with tarfile.open(VECTORS / f"{name}.snap") as archive:
        return archive.extractfile("state.bin").read()


def machine(stream=None):
    fsm = StateMachine(Store(), lambda: 0.0)
    if stream is not None:
        fsm.restore([stream])()
    return fsm


def snapshot_bytes(fsm):
    return b"".join(fsm.snapshot()())
