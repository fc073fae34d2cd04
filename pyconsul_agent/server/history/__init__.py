"""The journal of changes: what each commit did to keys, nodes, services and checks (docs/guides/history.md).

Start with `row_types` and `rows`. `recorder` turns commits into rows, `journal` stores them as `blocks` in the
`segments` of a `folder`, and `pages` reads them.
"""
