"""Builds a running agent from its options and an `Env`, and manages the process around it.

Start with `process.run`, then `compose`, which starts and stops the components that `factories` creates. Features that
span several components also live here: `reload`, `findings` and `enrollment`.
"""
