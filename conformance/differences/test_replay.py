"""Each saved sequence gets from our simulated server what Consul answered. No binary is needed."""

import json

import pytest

from conformance.differences import sequences
from conformance.differences.caller import Caller
from conformance.differences.compare import unequal
from conformance.differences.simulated import run_simulated_server


@pytest.mark.parametrize("name", sequences.list_names())
def test_sequence_responses_match_recording(name):
    """The answers to its writes, and to its reads after every write."""
    recording, sequence = sequences.RECORDINGS / f"{name}.json", sequences.load(name)
    assert recording.exists(), f"no recording: run `python -m conformance.differences.record {name}`"
    with run_simulated_server(acl=sequence.needs_acls) as line:
        answers = sequence.answers(Caller(line), line.pause)
    assert list(unequal(answers, json.loads(recording.read_text()))) == [], sequence.about


def test_no_recording_is_orphaned():
    """A renamed sequence leaves none behind."""
    assert {path.stem for path in sequences.RECORDINGS.glob("*.json")} <= set(sequences.list_names())
