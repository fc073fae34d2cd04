"""The model of problems behind `status`, `troubleshoot`, the overview, the metrics and the notifications.

`expected` remembers what has disappeared from the catalog, `catalog` and `gateways` derive conditions from the state,
and `monitor` runs them on each server. See docs/internals/monitoring.md.
"""
