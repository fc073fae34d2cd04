"""Health checks: their runners, and one module with a `probe` for each kind, such as `http`, `tcp` and `script`.

Begin with `runners`; `structs.checks` has the table of kinds. `external` runs the checks of nodes without an agent.
"""
