"""The shared data types: rows, RPC arguments and replies, as frozen records with Go's names and zero values.

Start with `base`, which explains how fields are declared, and `methods`, the table of RPCs. Pure validation rules for
these types, such as `service_rules`, are here too; their encodings are in `wire`.
"""
