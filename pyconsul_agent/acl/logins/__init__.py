"""Auth methods and binding rules, which turn a credential of another system into an ACL token's rights.

Begin with `identity`. `jwt` and `kubernetes` are the two types of auth method; `server.acl.validators` does their I/O.
"""
