"""A cluster's settings as a directory of files, for `apply` and `export` (docs/guides/settings-in-git.md).

`directory` and `paths` handle the files, `scope` says which settings they own, and `cluster` and `history` read from
the cluster. `keys`, `entries` and `access` each compare one kind of settings, and return the `steps` that make the
cluster match the files.
"""
