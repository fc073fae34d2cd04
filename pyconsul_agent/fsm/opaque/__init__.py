"""Peerings and resources, stored as Consul's protobuf messages including their unknown fields.

Resources are kept only for snapshots; see docs/reference/mixed-clusters.md#unknown-data. The rows are stored in the
table `opaque` as snapshot records. This package is imported on first use. Start reading at `commands`.
"""
