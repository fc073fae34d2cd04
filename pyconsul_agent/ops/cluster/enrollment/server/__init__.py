"""The server side of enrollment (docs/internals/decisions/0018-enrollment.md), and automatic backups.

Start with `service`, which wires the components together. `admission` admits machines, `granting` issues their
credentials, and `rotation` rotates keys.
"""
