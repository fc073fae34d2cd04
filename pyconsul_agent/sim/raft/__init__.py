"""Raft simulation: `harness` runs bare Raft cores under faults, and `invariants` checks their safety properties."""
