"""Rows that are stored as Consul's protobuf messages, with their unknown fields: peerings, and resources.

Resources are kept only for snapshots, see docs/reference/differences.md#unknown-data.

They lie in the table `opaque` as snapshot records. This package is imported when the first one comes. Begin with
`commands`.
"""
