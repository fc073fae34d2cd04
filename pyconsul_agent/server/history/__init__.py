"""The journal of changes: what each commit did to keys, nodes, services and checks (docs/guides/history.md).

Begin with `rows`, then `journal`, which stores them as `blocks` in a `folder`. `pages` reads them.
"""
