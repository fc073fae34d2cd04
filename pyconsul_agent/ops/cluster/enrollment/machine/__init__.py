"""A machine's side of enrollment (docs/internals/decisions/0018-enrollment.md).

Start with `exchange`, which requests credentials from a server. `identity_store` stores them, and `renewal` keeps them
current. The servers' side is `ops.cluster.enrollment.server`.
"""
