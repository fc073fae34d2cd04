"""Runs the cores `swim` and `serf` on sockets, timers and files.

Begin with `pool`, which callers use, and `driver`, which feeds the cores and performs their effects.
"""
