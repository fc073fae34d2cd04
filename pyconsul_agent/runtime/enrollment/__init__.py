"""A machine's side of enrollment (docs/internals/decisions/0018-enrollment.md)."""
