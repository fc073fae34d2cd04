"""Findings, the agent's diagnosis of problems in itself or its cluster. Pure; `app.findings` brings the observations.

A new finding is a row of `kinds.KINDS` and a rule in `rules.RULES`, which reads a field of `Observations`. `ledger`
tracks findings over time.
"""
