"""The legacy RPC interface of Consul 0.1 to 0.7 (port 8400).

`server` has the connections, `handlers` the commands, and `gate` their ACL checks. The format is `wire.ipc`.
"""
