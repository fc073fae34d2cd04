"""The container image's entry point (docs/reference/image.md).

`plan` decides what to run, using only the facts that `host` provides. `main` prepares the files and runs that command.
"""
