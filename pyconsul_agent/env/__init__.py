"""The interface to the operating system.

Start with `base`, whose protocols make up an `Env`. `real` and the `real_*` modules implement them, and `sim.env`
simulates them.
"""
