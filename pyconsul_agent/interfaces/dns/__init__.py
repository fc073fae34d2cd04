"""The DNS interface.

Begin with `plan`. A query goes from `server` to `lookup`, which plans it, fetches rows, makes records with `resolve`
and packs them with `finish`. `prepared`, `direct`, `node_addresses` and `plain_reads` are fast paths to the same
replies.
"""
