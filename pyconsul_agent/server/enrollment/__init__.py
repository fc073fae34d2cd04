"""The servers' side of enrollment (docs/internals/decisions/0018-enrollment.md), and their backups.

Begin with `service`, which wires the parts: `admission` of machines, `granting` of credentials, and `rotation` of keys.
"""
