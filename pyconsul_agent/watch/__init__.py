"""The pure part of watches, for the `watch` command and the `watches` of the configuration.

Begin with `plan`. `agent.watches` and `cli.commands.watch` do the I/O. The watches of blocking queries are
`state.watch`.
"""
