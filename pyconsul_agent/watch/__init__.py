"""The I/O-free watch logic shared by the `watch` command and the `watches` configuration key.

Start with `plan`. `agent.watches` and `cli.commands.watch` do the I/O. For the watches behind blocking queries, see
`state.watch`.
"""
