"""The command line: flag parsing, output, and the helpers that commands share.

Begin with `main`, which finds a command and imports only its module from `commands`. `command` defines what a command
is, and `http_api` performs its calls, which are those of the client in `api`.
"""
