"""Serf as a state machine without I/O: members, user events, queries and network coordinates on top of `swim`.

Start with `core`, then `table`, the member list. `consul` has Consul's tags and rules, and the driver is
`runtime.gossip`. Protocol: docs/internals/gossip.md.
"""
