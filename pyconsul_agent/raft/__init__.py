"""The Raft consensus protocol as a state machine without I/O (docs/internals/raft.md).

Start with `types`, the contract with the driver, and `state`, the fields and their invariants. `core.Raft` hands each
input to the rules, such as `election`, `replication` and `follower`. The driver is `runtime.raft`.
"""
