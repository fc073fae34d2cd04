"""The machine that scripts and tests run on: its Python, virtual environments, downloads, network and speed.

Standard library only, because scripts import these modules before a virtual environment exists.
"""
