"""Access control without I/O: the rule language, authorizers, required permissions and filters of replies.

Begin with `rules` and `authorizer`. `methods` lists what each RPC requires, in the terms of `access`; `server.acl` and
the gates of `interfaces` enforce it. `logins` has the auth methods.
"""
