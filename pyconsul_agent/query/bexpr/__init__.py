"""The filter language of `?filter=`, as go-bexpr has it.

Begin with `expression`, which compiles a filter: `grammar` parses it, and `fields` says what it may select.
"""
