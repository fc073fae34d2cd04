"""Collects the evidence that a server works: recent commits, its durable index, and its links to the other servers.

Autopilot and the findings report health only on this evidence. See docs/internals/raft.md#evidence-of-health.
"""
