"""The servers' side of enrollment (docs/internals/decisions/0018-enrollment.md), and their backups.

Start with `service`, which connects the parts: `admission` of machines, `granting` of credentials, and `rotation` of
keys.
"""
