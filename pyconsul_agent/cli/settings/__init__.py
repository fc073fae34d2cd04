"""A cluster's settings as a directory of files, for `apply` and `export` (docs/guides/settings-in-git.md).

`directory` and `paths` know the files, and `cluster` reads the other side. `keys`, `entries` and `access` each compare
one kind of settings, and return the `steps` that make the cluster equal to the files.
"""
