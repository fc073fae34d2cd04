"""The SWIM failure detector with Lifeguard, compatible with memberlist, as a state machine without I/O.

Start with `core`, then `members` (the records and their rules) and `probe`. `serf` is the layer above, and
`runtime.gossip` the driver. Protocol: docs/internals/gossip.md.
"""
