"""The drivers that give the protocol cores their sockets, disk and timers; parts that servers and clients share.

`raft` drives consensus, `gossip` SWIM and serf, `rpc` the server port, and `enrollment` a machine's credentials.
`tokens`, `token_source` and `token_watch` resolve ACL tokens at other agents and follow them.
"""
