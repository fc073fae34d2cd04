"""The agent's log and metrics.

For the log begin with `logging`, then `renderers` and `sinks`. For metrics begin with `names` and `registry`;
`instruments` bundles the meters, and `prometheus` and `statsd` export the values.
"""
