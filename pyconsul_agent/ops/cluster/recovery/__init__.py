"""Brings a cluster back when it cannot elect a leader (docs/internals/recovery.md).

Decisions without I/O: `states`, `plan` and `rules`.
Finding the best data: `recoverable_data` for one server's logs, `stopped_server` for a data directory, and
`saved_cluster` and `sealed_ca` for a backup or snapshot.
`cluster recover`: `operation` is the operator's side, and `service` is the servers' side.
Before Raft starts: `recovered_start`, `restore` and `data_dir`.
`earlier_cluster` keeps a plain `-init` from replacing a cluster.
The takeover: `restored_server` and `surviving_node` are its two sides, and `leader_record` is their evidence.
"""
