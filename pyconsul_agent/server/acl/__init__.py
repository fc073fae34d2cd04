"""Access control on a server: resolves tokens, guards endpoints, and hides rows from callers.

Begin with `guard`; `enabled` puts it together with `resolver` and `view`. The rules themselves are in the package
`acl`.
"""
