"""The `acl` commands, `login` and `logout`: one module for each kind of object.

`shared`, `grants` and `output` are their helpers. `policies` is a typical example.
"""
