"""The duties of the raft leader: reconciliation, autopilot, session expiry, replication between datacenters.

Begin with `loop`, which runs them while this server leads, and `duties`, which lists them.
"""
