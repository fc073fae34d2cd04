"""Access control logic without I/O: the rule language, authorizers, required permissions and reply filters.

Start reading at `rules` and `authorizer`. `methods` lists the permissions that each RPC requires, using the
declarations from `access`. They are enforced in `server.acl` and `interfaces`. `logins` implements the auth methods.
"""
