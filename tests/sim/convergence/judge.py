"""Compares the readers with consistent reads at the leader, and collects what differs."""

import asyncio
import json

from tests.sim.convergence.readers import BOUND_S, content, with_query

LOOK_INTERVAL_S = 0.5
SHOWN_CHARACTERS = 200


class Judge:
    """Knows the readers of one seed, and whether they may go back in time now."""

    def __init__(self, lab):
        self.lab = lab
        self.readers = []
        self.findings = []
        self.has_faults = False
        self.is_restoring = False
        self.restore_count = 0
        self.comparison_count = 0
        self.slowest = (0.0, "")
        """The longest time after a calm at which a reader still differed, and that reader."""
        self._truths = {}

    def add(self, reader):
        self.readers.append(reader)
        reader.start()

    def remove(self, readers):
        for reader in readers:
            reader.stop()
            self.readers.remove(reader)

    async def truth(self, path, token):
        """Return a consistent read at the leader. The readers of one comparison share it."""
        if (path, token) not in self._truths:
            read = self.lab.ask(None, f"GET {with_query(path, 'consistent')}", token=token)
            self._truths[path, token] = asyncio.ensure_future(read)
        return content(await self._truths[path, token])

    def report(self, reader, problem, held, expected):
        texts = [json.dumps(value, sort_keys=True) for value in (held, expected)]
        pairs = enumerate(zip(*texts, strict=False))
        first_difference = next((position for position, (one, other) in pairs if one != other), 0)
        start = max(first_difference - SHOWN_CHARACTERS // 3, 0)
        held_text, expected_text = (text[start : start + SHOWN_CHARACTERS] for text in texts)
        self.findings.append(
            f"{self.lab.now():.1f} {reader} {problem}\n"
            f"  holds      {held_text}\n"
            f"  instead of {expected_text}\n"
            f"  after      {'; '.join(self.lab.events)}"
        )

    async def compare(self):
        """Call this once the cluster is calm. Every reader must converge within its bound, and stay that way."""
        calm_at = self.lab.now()
        lagging = list(self.readers)
        while lagging and self.lab.now() - calm_at < BOUND_S:
            await asyncio.sleep(LOOK_INTERVAL_S)
            lagging = list(await self._differences(lagging))
            self._note_lag(lagging, calm_at)
        await asyncio.sleep(max(0, calm_at + BOUND_S - self.lab.now()))
        self.comparison_count += len(self.readers)
        lagging = list(self.readers)
        while lagging:
            waited_s = self.lab.now() - calm_at
            differences = await self._lasting_differences(lagging)
            self._note_lag(differences, calm_at)
            lagging = [reader for reader in differences if waited_s < reader.bound_s - LOOK_INTERVAL_S]
            for reader, values in differences.items():
                if reader not in lagging:
                    self.report(reader, f"differs {waited_s:.1f} s after the calm", *values)
                    reader.start()  # so that later rounds report only new findings
        if self.is_restoring:
            self.is_restoring = False
            self.restore_count += 1

    def _note_lag(self, readers, calm_at):
        for reader in readers:
            self.slowest = max(self.slowest, (round(self.lab.now() - calm_at, 1), repr(reader)))

    async def _lasting_differences(self, readers):
        """A key or a token may expire during a comparison, and a watcher's handler may be busy. So look again."""
        for _ in range(3):
            if not (differences := await self._differences(readers)):
                break
            readers = list(differences)
            await asyncio.sleep(1.1)
        return differences

    async def _differences(self, readers):
        """Return what each reader holds and should hold, for those where that differs."""
        self._truths = {}
        for reader in readers:
            reader.check_running()
        held_values = await asyncio.gather(*(reader.held() for reader in readers))
        expected_values = await asyncio.gather(*(reader.expected() for reader in readers))
        rows = zip(readers, held_values, expected_values, strict=True)
        return {reader: (held, expected) for reader, held, expected in rows if held != expected}
