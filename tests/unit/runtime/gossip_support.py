"""What test_gossip.py shares with other tests."""

from pyconsul_agent.aio.defect_record import DefectRecord


class Recorder:
    """A log that remembers."""

    def __init__(self):
        self.lines = []
        self.defects = DefectRecord(lambda: 0)

    def event(self, name, /, **fields):
        self.lines.append((name, fields))

    def _record(self, message, **pairs):
        self.lines.append((message, pairs))

    trace = debug = info = warn = error = _record

    def named(self, name):
        return self

    def said(self, text):
        return [pairs for message, pairs in self.lines if message == text]
