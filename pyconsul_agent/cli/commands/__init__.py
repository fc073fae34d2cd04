"""The commands of the command line, one module for a command or a group of them.

`cli.main` maps their names to these modules. `members` is a short example.
"""
