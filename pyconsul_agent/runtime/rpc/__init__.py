"""Both ends of the server port (8300): net/rpc over yamux, gRPC and snapshot streams (docs/internals/rpc.md).

For outgoing calls begin with `pool`, then `session` and `dial`; for incoming ones with `server`, then `accept` and
`requests`.
"""
