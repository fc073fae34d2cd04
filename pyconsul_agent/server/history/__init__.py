"""The journal of changes: what each commit did to keys, nodes, services and checks (docs/guides/history.md).

Start with `row_types` and `rows`. `journal` stores the rows as `blocks` in the files of a `folder`, and `pages` reads
them.
"""
