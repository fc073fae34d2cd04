"""The agent's configuration: from files, flags and environment to one validated `Options` value.

`options` declares every key. Begin with `configure`, which loads `sources` (by way of `merge` and `build`) and then
calls `validate`.
"""
