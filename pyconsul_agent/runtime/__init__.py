"""The drivers that connect the protocol state machines to sockets, disk and timers. Shared by servers and clients.

`raft` drives consensus, `gossip` drives SWIM and serf, `rpc` implements the server port, and `enrollment` manages a
machine's credentials. `tokens`, `token_source` and `token_watch` resolve ACL tokens remotely and watch them for
changes.
"""
