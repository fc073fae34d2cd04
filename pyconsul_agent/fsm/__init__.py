"""Raft's state machine: applies the log's commands to the state store, and writes and reads its snapshots.

Begin with `machine`; `apply` has the table of commands. The rules of each table are in the package `state`.
"""
