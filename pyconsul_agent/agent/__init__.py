"""Functionality common to server and client agents: services, checks, anti-entropy, caching, joins and watches.

Start with `registry`, which stores services and checks in `local`. `antientropy` syncs them from there to the catalog.
The cluster is reached through `delegate`, and `app.compose` wires the parts together.
"""
