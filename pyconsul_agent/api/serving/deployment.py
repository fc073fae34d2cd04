"""What the workers of one version of an application tell those of another about their registration.

A reload keeps the service at its agent, and registering it again only adds checks. So each worker leaves a note next to
its lock file. New workers find in it the checks that their code has dropped, and old ones find that the ID has changed.

`replace-existing-checks` cannot do the former: it also removes an operator's checks, and at Consul it ends maintenance.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Collection, Mapping
from typing import Any

from pyconsul_agent.api.local_copy import LocalCopy

CheckKey = str | int
"""A check's ID, or its index in `Checks` if the agent numbers it."""
FIRST_NUMBERS = (1, 2)
"""The number of the first of `Checks`. Depending on its version, an agent counts the heartbeat after or before them."""
NOTE_SUFFIX = ".registration"
_IDS_OF_THIS_PROCESS: set[str] = set()
"""An application may have several services, none of which replaces another."""


class Deployment:
    """This worker's registration, compared with those of earlier and later workers. `body` is what it registers."""

    def __init__(self, lock_path: str, body: Mapping[str, Any]) -> None:
        self._file = LocalCopy(lock_path + NOTE_SUFFIX)
        self._id = str(body["ID"])
        self._instance = [body.get(key) for key in ("Name", "Address", "Port")]
        self._checks = _check_keys(body)
        self.dropped_checks: set[CheckKey] = set(_read_note(self._file).get("Checks", ())) - self._checks
        """The checks of earlier code that the agent may still have."""
        _IDS_OF_THIS_PROCESS.add(self._id)

    def save(self) -> None:
        """Note that this worker has registered. If it exits early, the next one still removes the dropped checks."""
        checks = list(self._checks | self.dropped_checks)
        worker = _worker_name(os.getpid())
        self._file.save({"ID": self._id, "Instance": self._instance, "Checks": checks, "Worker": worker})

    def select_dropped(self, present_ids: set[str]) -> set[str]:
        """Return the dropped checks among those that the service has at an agent.

        The agent's numbering is the one that explains most of them. After a tie, a check that may be current stays.
        """

        def find(keys: set[CheckKey], first: int) -> set[str]:
            return present_ids & {f"service:{self._id}:{first + key}" if isinstance(key, int) else key for key in keys}

        def score(first: int) -> tuple[int, int]:
            return len(find(self._checks, first)), len(find(self.dropped_checks, first))

        best_score = max(map(score, FIRST_NUMBERS))
        dropped_ids: set[str] = set()
        current_ids: set[str] = set()
        for first in FIRST_NUMBERS:
            if score(first) == best_score:
                dropped_ids |= find(self.dropped_checks, first)
                current_ids |= find(self._checks, first)
        return dropped_ids - current_ids

    def has_id_changed(self, lock_pattern: str, new_pids: Collection[int], *, has_waited: bool) -> bool:
        """Return whether the new workers have registered, but not under this ID.

        Until the caller `has_waited`, this service may still follow another. So only this very instance counts then.
        """
        new_workers = [_worker_name(pid) for pid in new_pids]
        notes = [_read_note(LocalCopy(path)) for path in glob.glob(lock_pattern + NOTE_SUFFIX)]
        new_notes = [note for note in notes if note.get("Worker") in new_workers]
        if any(note["ID"] == self._id for note in new_notes):  # possibly through another URL of the same agent
            return False
        if has_waited:
            return bool(new_notes)
        return any(note["Instance"] == self._instance and note["ID"] not in _IDS_OF_THIS_PROCESS for note in new_notes)


def namespace(kind: str) -> str:
    """Return the name of this process's Linux namespace of a kind, or an empty string if it is unknown."""
    try:
        return os.readlink(f"/proc/self/ns/{kind}")
    except OSError:
        return ""


def _worker_name(pid: int) -> str:
    """Return a name for a process that is unique even if containers share the temporary directory."""
    return f"{namespace('pid')}/{pid}"


def _read_note(file: LocalCopy) -> Mapping[str, Any]:
    document, _ = file.load() or (None, 0.0)
    return document if isinstance(document, dict) else {}


def _check_keys(body: Mapping[str, Any]) -> set[CheckKey]:
    keys: set[CheckKey] = {body["Check"]["CheckID"]}
    for index, check in enumerate(body.get("Checks", ())):
        fields = {name.lower(): value for name, value in check.items()}  # an agent ignores their case
        keys.add(fields.get("checkid") or index)
    return keys
