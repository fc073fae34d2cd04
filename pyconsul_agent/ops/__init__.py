"""What pyconsul adds to the Consul agent for its operators (docs/internals/architecture.md).

`cluster` creates, backs up and recovers a cluster, and `monitoring` reports what is wrong with it. The agent never
imports this package: `app` connects the two.
"""
