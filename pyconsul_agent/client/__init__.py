"""The cluster side of a client agent, which runs no raft and sends its RPCs to servers.

Start with `node`, which connects the LAN pool and the `router`. The package `server` is the counterpart. The Python
client for the HTTP API is in `api`.
"""
