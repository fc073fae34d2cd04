"""The invariant checkers of the simulator, one module for an invariant or two related ones.

Those that watch are called at once while the cluster runs; the others judge a history. All raise
`sim.history.Violation`, whose text begins with the invariant's name (docs/internals/reliability.md).
"""
