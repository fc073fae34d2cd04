"""Runs the raft core on disk, network and timers.

Begin with `driver`. `disk` and `storage` make a Ready durable, `peers` and `incoming` carry its messages, and `apply`
gives committed entries to the state machine.
"""
