"""The state store: a server's replicated tables, and the rules for reading and writing them. No I/O.

Start with `schema`, `store`, `table` and `watch`. Most other modules implement the reads and writes for one kind of
data; `kv` is the simplest. A read takes a `WatchSet`, and a write a `Txn`. The `fsm` package performs the writes.
"""
