"""The simulator's invariant checkers. Each module checks one invariant or two related ones.

Some checkers run while the cluster does, and the others examine the history afterwards. All raise
`sim.history.Violation` with a message that starts with the invariant's name (docs/internals/reliability.md).
"""
