"""The interface to the operating system, and helpers for asyncio and TLS.

Begin with `base`, whose protocols make up an `Env`. `real` and the `real_*` modules implement them, and `sim.env`
simulates them. `inline` runs the handlers of requests; `tasks`, `notifier` and `deadlines` own tasks and waits.
"""
