"""The state store: a server's replicated tables, and the rules of reading and writing them. No I/O.

Begin with `store`, `table` and `watch`. Most other modules hold the reads and writes of one subject, of which `kv` is
the simplest: a read takes a `WatchSet`, and a write a `Txn`. The package `fsm` makes the writes.
"""
