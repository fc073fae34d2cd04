"""The servers' side of enrollment (docs/internals/decisions/0018-enrollment.md)."""
