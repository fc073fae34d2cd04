"""The interface to the operating system, and helpers for asyncio and TLS.

Start with `base`, whose protocols make up an `Env`. `real` and the `real_*` modules implement them, and `sim.env`
simulates them. `inline` runs request handlers; `tasks`, `notifier` and `deadlines` manage tasks and waits.
"""
