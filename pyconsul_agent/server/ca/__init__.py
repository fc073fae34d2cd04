"""Connect's certificate authority, which the leader runs.

Begin with `authority` (roots and intermediates) and `signing` (requests for certificates). `builtin` and `vault`
implement `provider`.
"""
