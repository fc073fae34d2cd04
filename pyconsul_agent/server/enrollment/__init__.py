"""The servers' side of enrollment (docs/decisions/0018-enrollment.md)."""
