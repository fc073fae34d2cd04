"""The cluster side of a client agent, which has no raft and sends its RPCs to servers.

Begin with `node`, which wires the LAN pool and the `router`. The package `server` is the counterpart; the Python client
of the HTTP API is `api`.
"""
