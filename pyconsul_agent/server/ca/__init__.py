"""The Connect certificate authority, which runs on the leader.

Start with `authority` (roots and intermediates) and `signing` (certificate requests). `builtin` and `vault` implement
the interface in `provider`.
"""
