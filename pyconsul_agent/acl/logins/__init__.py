"""Auth methods and binding rules, which exchange an external credential for an ACL token's permissions.

Start reading at `identity`. `jwt` and `kubernetes` implement the two auth method types, and `server.acl.validators`
does their I/O.
"""
