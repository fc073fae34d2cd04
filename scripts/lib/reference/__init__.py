"""Helper modules for `scripts/reference`, and the descriptions that it puts in the reference pages."""
