"""The filter language of `?filter=`, compatible with go-bexpr.

Start with `expression`, which compiles a filter: `grammar` parses it, and `fields` defines what it may select.
"""
