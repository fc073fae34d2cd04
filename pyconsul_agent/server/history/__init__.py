"""The journal of changes: what each commit did to keys, nodes, services and checks (docs/guides/history.md)."""
