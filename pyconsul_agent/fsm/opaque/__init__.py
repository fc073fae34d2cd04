"""Rows that a later leader of Consul writes and that are kept only for snapshots.

See docs/reference/differences.md#unknown-data.

They lie in the table `opaque` as snapshot records. This package is imported when the first one comes. Begin with
`commands`.
"""
