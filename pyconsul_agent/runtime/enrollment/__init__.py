"""A machine's side of enrollment (docs/internals/decisions/0018-enrollment.md).

Begin with `exchange`, which asks a server for credentials. `identity_store` stores them and `renewal` keeps them
current. The other side is `server.enrollment`.
"""
