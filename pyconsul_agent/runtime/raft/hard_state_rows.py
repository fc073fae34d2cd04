"""Stores a server's term, vote and standing (the identity and completeness of its log) in the SQLite log file.

The standing has its own table, which older releases ignore, so they can still open the file after a downgrade.
"""

from __future__ import annotations

import sqlite3
import zlib

from pyconsul_agent.errors import StorageDamaged
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.types import HardState

STANDING_TABLE = """
CREATE TABLE IF NOT EXISTS standing (
    one INTEGER PRIMARY KEY CHECK (one = 1), log_id BLOB NOT NULL, log_state INTEGER NOT NULL, yielded INTEGER NOT NULL,
    crc INTEGER NOT NULL
)
"""


def write_hard_state(writer: sqlite3.Connection, state: HardState) -> None:
    """Write the hard state and standing rows, within the caller's transaction."""
    vote = (state.term, state.vote_term, state.voted_for)
    log_fields = (state.log_id, int(state.log_state), int(state.yielded))
    writer.execute("INSERT OR REPLACE INTO hard_state VALUES (1, ?, ?, ?)", vote)
    writer.execute("INSERT OR REPLACE INTO standing VALUES (1, ?, ?, ?, ?)", (*log_fields, _crc(*log_fields)))


def read_hard_state(connection: sqlite3.Connection) -> HardState:
    """Return the stored hard state, or a new server's initial state if there is none. Raises StorageDamaged."""
    vote = connection.execute("SELECT term, vote_term, voted_for FROM hard_state").fetchone()
    state = HardState(*vote) if vote else HardState()
    log_row = connection.execute("SELECT log_id, log_state, yielded, crc FROM standing").fetchone()
    if log_row is None:
        return state
    log_id, log_state, has_yielded, crc = log_row
    if crc != _crc(log_id, log_state, has_yielded):
        raise StorageDamaged("raft storage: the identity of the log is damaged")
    return replace(state, log_id=log_id, log_state=log_state, yielded=bool(has_yielded))


def _crc(log_id: object, log_state: object, yielded: object) -> int:
    """Return the row's checksum. Accepts any values, since a damaged row may have other types."""
    return zlib.crc32(f"{log_id!r} {log_state!r} {yielded!r}".encode())
