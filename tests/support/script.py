"""Runs scenario files, whose blocks consist of commands, `----` and the output (tests/scenarios/README.md)."""

from __future__ import annotations

from typing import Protocol


class Performer(Protocol):
    """Runs scenario commands, and appends their output to `lines`."""

    lines: list[str]

    def perform(self, words: list[str]) -> None:
        """Run one command."""


def play(performer: Performer, text: str) -> str:
    """Run a scenario file, and return its text with the actual outputs."""
    done = []
    for block in text.strip("\n").split("\n\n"):
        commands = [line for line in block.split("\n----")[0].split("\n") if line.strip()]
        performer.lines = []
        for command in commands:
            if not command.startswith("#"):
                performer.perform(command.split())
        head = "\n".join(commands)
        only_comment = all(command.startswith("#") for command in commands)
        done.append(head if only_comment else "\n".join([head, "----", *(performer.lines or ["ok"])]))
    return "\n\n".join(done) + "\n"
