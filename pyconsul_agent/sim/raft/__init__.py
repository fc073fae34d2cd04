"""Simulation of raft: `harness` runs bare cores under faults, and `invariants` checks their invariants.

`storage` is the simulated raft storage of whole agents.
"""
