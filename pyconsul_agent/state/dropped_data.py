"""Records which data from the Raft log or a snapshot this server has dropped.

The records are rows in the index table, so they survive restarts and snapshots, and every version can read them. They
disappear when the state is replaced by a complete one.
"""

from __future__ import annotations

from pyconsul_agent.state.store import Store, Txn

LOSS_KEY_PREFIX = "pyconsul-lost."
NOTES_MAX = 64


def record_loss(txn: Txn, subject: str) -> None:
    """Record the first index at which this kind of data was lost."""
    if (
        not txn.store.index(LOSS_KEY_PREFIX + subject)
        and len(txn.tables.index.keys(LOSS_KEY_PREFIX.encode())) < NOTES_MAX
    ):
        txn.set_index(LOSS_KEY_PREFIX + subject)
    txn.has_unknown_data = True


def findings(store: Store) -> list[str]:
    """Return one line for each kind of data that was lost, or that is stored without effect."""
    unserved_features = [
        feature.decode(errors="replace") for feature in store.tables.config_entries.index_keys("unserved")
    ]
    return describe_records(store) + [
        f"stored, but has no effect here: {feature}" for feature in unserved_features[:NOTES_MAX]
    ]


def describe_records(store: Store) -> list[str]:
    """Return one line for each kind of lost or ignored data, excluding config entries."""
    index = store.tables.index
    loss_lines = [
        f"not applied since index {index.rows[key]}: {key.decode(errors='replace').removeprefix(LOSS_KEY_PREFIX)}"
        for key in index.keys(LOSS_KEY_PREFIX.encode())
    ]
    opaque_features = [feature.decode(errors="replace") for feature in store.tables.opaque.index_keys("what")][
        :NOTES_MAX
    ]
    return loss_lines + [f"kept for snapshots, but has no effect here: {feature}" for feature in opaque_features]
