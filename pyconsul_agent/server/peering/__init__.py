"""Cluster peering: tokens, the stream between two leaders, exports and imports (docs/internals/peering.md)."""
