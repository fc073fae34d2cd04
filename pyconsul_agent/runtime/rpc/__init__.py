"""Both ends of the server port (8300): net/rpc over yamux, gRPC and snapshot streams (docs/internals/rpc.md).

For outgoing calls, read `pool`, then `session` and `dial`. For incoming calls, read `server`, then `accept` and
`requests`.
"""
