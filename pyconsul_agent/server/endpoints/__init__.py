"""The RPC endpoints of a server: one module for each family of methods, such as `kvs` for `KVS.*`.

Begin with `family`, then `kvs`. `server.methods` lists the families, and `server.calls.dispatch` routes a call before
its endpoint runs.
"""
