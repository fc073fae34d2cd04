"""The CLI commands, with one module per command or command group.

`cli.main` maps command names to these modules. See `members` for a short example.
"""
