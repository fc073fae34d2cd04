"""Shared setup for the command tests."""

from tests.unit.cli.golden_support import replay


def consul(address, *words, **env):
    return replay({"argv": ["consul", *map(str, words)], "env": env}, address)
