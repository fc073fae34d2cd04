"""Connects the `swim` and `serf` state machines to sockets, timers and files.

Start with `pool`, which is the public API, and `driver`, which feeds the state machines and performs their effects.
"""
