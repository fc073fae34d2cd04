"""Findings: the problems that an agent diagnoses in itself or its cluster.

The rules perform no I/O; `driver` collects the observations. To add a finding, add a row to `monitoring.kinds` and
a rule to `rules.RULES` that reads a field of `Observations`. `ledger` tracks findings over time.
"""
