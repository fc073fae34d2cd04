"""Agents embedded in another program: the `Agent` and `Cluster` that the top-level package exports.

See docs/guides/embedded-agents.md.

`instance` is one agent on the running loop; `agent` and `cluster` keep such instances in an event loop of their own, in
a thread of its own, so that whatever the program does, blocking calls included, the agents go on.
"""
