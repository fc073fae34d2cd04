"""The command line: flag parsing, output, and the helpers that commands share.

Begin with `main`, which finds a command and imports only its module from `commands`. `command` defines what a command
is, and `http_api` sends its requests, which are built by the client in `api`.
"""
