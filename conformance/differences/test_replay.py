"""Each saved sequence gets from our simulated server what Consul answered. No binary is needed."""

import json

import pytest

from conformance.differences import sequences
from conformance.differences.caller import Caller
from conformance.differences.compare import unequal
from conformance.differences.simulated import simulated


@pytest.mark.parametrize("name", sequences.names())
def test_sequence_responses_match_recording(name):
    """The answers to its writes, and to its reads after every write."""
    recording, saved = sequences.RECORDINGS / f"{name}.json", sequences.load(name)
    assert recording.exists(), f"no recording: run `python -m conformance.differences.record {name}`"
    with simulated(saved.beside, acl=saved.needs_acls) as line:
        answers = saved.answers(Caller(line), line.pause)
    assert list(unequal(answers, json.loads(recording.read_text()))) == [], saved.about


def test_every_recording_has_its_sequence():
    """A renamed sequence leaves none behind."""
    assert {path.stem for path in sequences.RECORDINGS.glob("*.json")} <= set(sequences.names())
