"""The agent's files in its data directory: node ID, services, checks and TTL states.

Definitions are named by the SHA-256 of their IDs. Writes block on the disk, so they run on a thread. Changes are
queued, and the last change to each file wins. A caller that must not respond before its changes are durable awaits
`wait_persisted`. Changes that arrive while the thread is busy form its next batch.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Env, Files, Worker
from pyconsul_agent.errors import ConfigError, DecodeError, format_os_error
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record, field, replace
from pyconsul_agent.primitives.text import decode_text
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.go import gojson

_UUID_PATTERN = patterns.pattern(r"^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$")
FILES_MAX = 65_536
FILE_BYTES_MAX = 4 * 1024 * 1024
CORRUPT_SUFFIX = ".corrupt"
"""The suffix that is appended to the name of a corrupt file. Such files are never read again."""
LOCAL, REMOTE = "local", "remote"
"""The sources of a definition: local (the agent or its configuration) or remote (the HTTP API)."""
LOCK_FILE = "agent.lock"
SYNCED_TAGS_FILE = "synced-tags.json"
STATUSES_FILE = "check-statuses.json"
"""The file of saved statuses.

It is outside `checks/`, where Consul and earlier releases treat every file as a definition.
"""


def lock_data_dir(files: Files, data_dir: str) -> Callable[[], None]:
    """Create the data directory and lock it for this process. Return a function that releases the lock.

    Two agents that shared a directory would both vote with one server's log. Raises ConfigError if the directory is
    locked or unusable.
    """
    try:
        files.make_dirs(data_dir, mode=0o700)
        return files.lock(f"{data_dir}/{LOCK_FILE}")
    except BlockingIOError:
        raise ConfigError(f"data_dir {data_dir} is in use by another agent") from None
    except OSError as error:
        raise ConfigError(f"data_dir {data_dir} cannot be used: {format_os_error(error)}") from None


BOOT_ID_FILE = "/proc/sys/kernel/random/boot_id"
HOST_ID_FILES = ("/sys/class/dmi/id/product_uuid", "/etc/machine-id", BOOT_ID_FILE)
"""The files that may identify the host, in order of preference."""


def read_boot_id(files: Files) -> str:
    """Return an ID that changes with each boot of this machine, or "" on a system without one."""
    try:
        return files.read(BOOT_ID_FILE).decode("ascii", "replace").strip()
    except OSError:
        return ""


def host_node_id(files: Files) -> str:
    """Derive a node ID that is the same for every agent on this host, or return "" if the host has no identifier."""
    for path in HOST_ID_FILES:
        try:
            text = files.read(path).decode("ascii", "replace").strip().lower()
        except OSError:
            continue  # the file is missing, or readable only by root
        if re.fullmatch(r"[0-9a-f]{32}", text):
            text = f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"
        if _UUID_PATTERN.match(text):
            digits = hashlib.sha512(text.encode()).hexdigest()
            return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:32]}"
    return ""


def node_id(env: Env, data_dir: str, configured_id: str, *, use_host_id: bool = False) -> str:
    """Return the configured node ID, or the one stored in `node-id`, or create and store one. Raises ConfigError.

    A new ID is random or, with `use_host_id`, derived from the host if possible.
    """
    if configured_id:
        return validate_node_id(configured_id.lower())
    if not data_dir:
        return (host_node_id(env.files) if use_host_id else "") or env.uuid()
    path = f"{data_dir}/node-id"
    if env.files.exists(path):
        try:
            return validate_node_id(decode_text(env.files.read(path), "replace").strip().lower())
        except ConfigError as error:
            raise ConfigError(f"{error} ({path})") from None
    new_id = (host_node_id(env.files) if use_host_id else "") or env.uuid()
    env.files.make_dirs(data_dir, mode=0o700)
    env.files.write_atomic(path, new_id.encode(), mode=0o600)
    return new_id


def validate_node_id(text: str) -> str:
    """Return `text` if it is a UUID. Otherwise, raise ConfigError with Consul's error message."""
    if len(text) != 36:
        raise ConfigError(
            "failed to setup node ID: specified NodeID is invalid: uuid string is wrong length", keys=("node_id",)
        )
    if not _UUID_PATTERN.match(text):
        raise ConfigError(
            "failed to setup node ID: specified NodeID is invalid: uuid is improperly formatted", keys=("node_id",)
        )
    return text


class SavedService(Record):
    """A persisted service."""

    service: NodeService
    token: str = field(repr=False)


class SavedCheck(Record):
    """A persisted check. A check without a definition, such as a maintenance check, has no runner."""

    check: HealthCheck
    definition: CheckType | None
    token: str = field(repr=False)
    source: str = REMOTE


class TTLState(Record):
    """The last update of a TTL check, and when it expires (Unix seconds)."""

    check_id: str
    status: str
    output: str
    expires: int
    reported: int | None = None
    """When the update arrived. Consul and releases up to 0.8.0 save neither this nor `service_id`."""
    service_id: str | None = None
    is_from_earlier_boot: bool = False


class _PendingWrite(Record):
    """A file's pending content, or None to delete it. It merges the queued changes from `first` to `last`."""

    data: bytes | None
    sync: bool
    first: int
    last: int


class Persistence:
    """Stores and loads the definitions that were registered over HTTP. Without a data directory, it stores nothing.

    The queue holds at most one change per file, so it is bounded by the number of services and checks.
    """

    def __init__(self, files: Files, data_dir: str, worker: Worker, log: Log) -> None:
        self._files = files
        self._data_dir = data_dir
        self._boot_id = read_boot_id(files)
        self._worker = worker
        self._log = log
        self._pending_writes: dict[str, _PendingWrite] = {}
        self._is_writable = False
        self._ttl_states: dict[str, TTLState] = {}
        self._written_count = 0
        self._failures: list[tuple[_PendingWrite, OSError]] = []
        self._waiter_count = 0
        self._write_lock = asyncio.Lock()
        self.queued_count = 0
        """The total number of changes queued so far."""

    async def wait_persisted(self, start_count: int) -> None:
        """Wait until all queued changes are on disk. Raises the OSError of a change numbered above `start_count`.

        If `start_count` is the current `queued_count`, nothing is raised, even for changes that arrive during the wait.
        """
        target_count = self.queued_count
        if self._written_count >= target_count and not self._failures:
            return
        self._waiter_count += 1
        try:
            async with self._write_lock:
                if self._written_count < target_count:
                    await self._write_batch()
            for change, error in self._failures:
                if start_count < target_count and change.first <= target_count and change.last > start_count:
                    raise error
        finally:
            self._waiter_count -= 1
            if not self._waiter_count:
                self._failures.clear()

    async def _write_batch(self) -> None:
        """Write all pending changes as one batch."""
        batch = dict(self._pending_writes)
        last_sequence = self.queued_count
        errors_by_path = await self._worker(lambda: _write_files(self._files, batch))
        for path, change in batch.items():
            if self._pending_writes.get(path) is change:
                del self._pending_writes[path]
        self._written_count = last_sequence
        if errors_by_path:
            self._ttl_states.clear()
        for path, error in errors_by_path.items():
            error.filename = error.filename or path
            self._log.error("Cannot save a definition to disk", path=path, error=str(error))
            self._failures.append((batch[path], error))

    def save_service(self, service: NodeService, token: str) -> None:
        """Queue a service to be saved."""
        body = {"Token": token, "Service": service, "Source": REMOTE}
        if service.locally_registered_as_sidecar:
            body["LocallyRegisteredAsSidecar"] = True
        self._write("services", service.id, body)

    def remove_service(self, identity: str) -> None:
        """Queue the removal of a service's file."""
        self._queue_removal("services", identity)

    def save_check(self, check: HealthCheck, definition: CheckType | None, token: str, *, source: str = REMOTE) -> None:
        """Queue a check to be saved."""
        self._write("checks", check.check_id, {"Check": check, "ChkType": definition, "Token": token, "Source": source})

    def remove_check(self, identity: str) -> None:
        """Queue the removal of a check's file and its TTL state."""
        self.remove_check_definition(identity)
        self.remove_state(identity)

    def remove_check_definition(self, identity: str) -> None:
        """Queue the removal of a check's file, but keep its TTL state."""
        self._queue_removal("checks", identity)

    def remove_state(self, identity: str) -> None:
        """Queue the removal of a check's TTL state, if it has one."""
        self._ttl_states.pop(identity, None)
        self._queue_removal("checks/state", identity)

    def save_state(self, state: TTLState) -> None:
        """Queue a TTL check's update to be saved. Identical updates within the same second are written once."""
        if self._ttl_states.get(state.check_id) == state:
            return
        self._ttl_states[state.check_id] = state
        body = {"CheckID": state.check_id, "Status": state.status, "Output": state.output, "Expires": state.expires}
        body["Reported"] = state.reported
        body["ServiceID"] = state.service_id
        body["Boot"] = None if state.is_from_earlier_boot else self._boot_id
        # No fsync: this runs for every TTL update, and one that is lost in a power failure is repeated within the TTL.
        self._write("checks/state", state.check_id, body, sync=False)

    def load_state(self, check_id: str, now_unix: int) -> TTLState | None:
        """Return a TTL check's last update, or None if it is missing, unreadable or expired."""
        path = self._path("checks/state", check_id)
        if not self._data_dir or not self._exists(path):
            return None
        try:
            body = self._read_object(path)
            state = TTLState(
                str(body["CheckID"]),
                str(body["Status"]),
                str(body["Output"]),
                int(body["Expires"]),
                reported=None if body.get("Reported") is None else int(body["Reported"]),
                service_id=body.get("ServiceID"),
                is_from_earlier_boot=not self._is_from_this_boot(body),
            )
            self._require_writable(path)
        except OSError as error:
            self._log.error("Ignoring unreadable check state", path=path, error=str(error))
            return None
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            self._quarantine_file(path, error)
            return None
        if now_unix >= state.expires:
            self.remove_state(check_id)
            return None
        self._ttl_states[check_id] = state
        return state

    async def save_statuses(self, now_ns: int, statuses: Mapping[str, str]) -> None:
        """Save the statuses of `checks.saved_statuses` on a best-effort basis: no fsync, and a failure
        is only logged.
        """
        if not self._data_dir:
            return
        path = f"{self._data_dir}/{STATUSES_FILE}"
        data = encode_statuses(now_ns, self._boot_id, statuses)
        try:
            await self._worker(lambda: _write_status(self._files, path, data))
        except OSError as error:
            self._log.warn("Cannot save check statuses to disk", path=path, error=str(error))

    def load_statuses(self) -> tuple[int, dict[str, str]]:
        """Load the statuses written by `save_statuses`.

        The result is empty if the file is unreadable, or from before a reboot, which has stopped the services too.
        """
        path = f"{self._data_dir}/{STATUSES_FILE}"
        try:
            if self._data_dir and self._files.exists(path):
                body = self._read_object(path)
                self._require_writable(path)
                if self._is_from_this_boot(body):
                    return int(body["Written"]), dict(body["Statuses"])
        except (OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
            self._log.warn("Ignoring unreadable saved check statuses", path=path, error=str(error))
        return 0, {}

    async def save_synced_tags(self, tags: Mapping[str, tuple[str, ...]]) -> None:
        """Save the tags of `synced_tags`, by service ID. After a failure, which is only logged, there is no file."""
        if not self._data_dir:
            return
        path = f"{self._data_dir}/{SYNCED_TAGS_FILE}"
        data = json.dumps(tags).encode()
        try:
            await self._worker(lambda: _write_status(self._files, path, data))
        except OSError as error:
            self._log.warn("Cannot save the services' tags to disk", path=path, error=str(error))

    def load_synced_tags(self) -> dict[str, tuple[str, ...]] | None:
        """Load the tags written by `save_synced_tags`, or return None if the file is missing or unreadable."""
        path = f"{self._data_dir}/{SYNCED_TAGS_FILE}"
        try:
            if self._data_dir and self._files.exists(path):
                return {identity: tuple(tags) for identity, tags in self._read_object(path).items()}
        except (OSError, ValueError, TypeError, RecursionError) as error:
            self._log.warn("Ignoring the unreadable saved tags of services", path=path, error=str(error))
        return None

    def _is_from_this_boot(self, body: Mapping[str, object]) -> bool:
        """Return whether a status was saved since the machine's boot. Consul and 0.7.0 do not record that."""
        return body.get("Boot", self._boot_id) == self._boot_id

    def _require_writable(self, path: str) -> None:
        """Raise OSError if a status file is not writable, because a newer status may then have been lost."""
        if not self._is_writable and path not in self._pending_writes:
            self._files.write_atomic(path, self._files.read(path), mode=0o600, sync=False, sync_folder=False)
            self._is_writable = True

    def services(self) -> list[SavedService]:
        """Load all saved services. Corrupt files are logged and set aside."""
        return list(self._load("services", _parse_saved_service, lambda saved: saved.service.id))

    def checks(self) -> list[SavedCheck]:
        """Load all saved checks. Corrupt files are logged and set aside."""
        return list(self._load("checks", _parse_saved_check, lambda saved: saved.check.check_id))

    def _load[T](self, directory: str, parse: Callable[[Any], T], identity: Callable[[T], str]) -> Iterator[T]:
        if not self._data_dir:
            return
        for file in self._list_paths(f"{self._data_dir}/{directory}")[:FILES_MAX]:
            if file.endswith(("tmp", CORRUPT_SUFFIX)) or self._files.is_dir(file):
                continue
            try:
                body = self._read_object(file)
                if body.get("Source", REMOTE) not in (LOCAL, REMOTE):
                    self._log.warn("definition has unknown source, purging", path=file, source=str(body["Source"]))
                    self._queue(file, None, sync=False)
                    continue
                record = parse(body)
                if not identity(record):
                    raise ValueError("the definition has no ID")
                self._rename_legacy_file(file, self._path(directory, identity(record)))
            except OSError as error:
                self._log.error("Ignoring unreadable definition file", path=file, error=str(error))
                continue
            except (ValueError, KeyError, TypeError, AttributeError, RecursionError, DecodeError) as error:
                self._quarantine_file(file, error)
                continue
            yield record

    def _list_paths(self, directory: str) -> list[str]:
        """Return the sorted paths in a directory, as they will be once all pending changes are written."""
        file_names = self._files.list_dir(directory) if self._files.is_dir(directory) else ()
        paths = {f"{directory}/{name}" for name in file_names}
        for path, change in self._pending_writes.items():
            if change.data is None:
                paths.discard(path)
            elif path.rpartition("/")[0] == directory:
                paths.add(path)
        return sorted(paths)

    def _exists(self, path: str) -> bool:
        change = self._pending_writes.get(path)
        return self._files.exists(path) if change is None else change.data is not None

    def _read_object(self, file: str) -> dict[str, Any]:
        """Read the JSON object in a file. Raises ValueError, RecursionError or OSError."""
        change = self._pending_writes.get(file)
        if change is not None and change.data is not None:
            text = change.data
        elif self._files.size(file) > FILE_BYTES_MAX:
            raise ValueError(f"the file is larger than {FILE_BYTES_MAX} bytes")
        else:
            text = self._files.read(file)
        body = json.loads(text)
        if not isinstance(body, dict):
            raise ValueError("the file does not contain a JSON object")
        return body

    def _rename_legacy_file(self, file: str, new_path: str) -> None:
        """Rename a file from an older release, which is named by an MD5 hash, to its current name."""
        if file != new_path:
            self._log.info("renaming a definition file to match the current naming scheme", path=file, to=new_path)
            self._files.rename(file, new_path)

    def _quarantine_file(self, file: str, error: Exception) -> None:
        """Rename a corrupt file so that it is ignored, but remains available to the operator."""
        reason = f"no {error}" if isinstance(error, KeyError) else str(error)
        self._log.error("Moved a corrupt file aside", path=file, to=file + CORRUPT_SUFFIX, error=reason)
        try:
            self._files.rename(file, file + CORRUPT_SUFFIX)
        except OSError as failure:
            self._log.error("Cannot move a corrupt file aside", path=file, error=str(failure))

    def _path(self, directory: str, identity: str) -> str:
        return f"{self._data_dir}/{directory}/{hashlib.sha256(identity.encode('utf-8', 'surrogateescape')).hexdigest()}"

    def _write(self, directory: str, identity: str, body: dict[str, Any], *, sync: bool = True) -> None:
        if self._data_dir:
            self._queue(self._path(directory, identity), _encode(body), sync=sync)

    def _queue_removal(self, directory: str, identity: str) -> None:
        path = self._path(directory, identity)
        if self._data_dir and self._exists(path):
            self._queue(path, None, sync=False)

    def _queue(self, path: str, data: bytes | None, *, sync: bool) -> None:
        self.queued_count += 1
        previous_write = self._pending_writes.get(path)
        first_sequence = self.queued_count if previous_write is None else previous_write.first
        self._pending_writes[path] = _PendingWrite(data, sync, first_sequence, self.queued_count)


def encode_statuses(now_ns: int, boot_id: str, statuses: Mapping[str, str]) -> bytes:
    """Return the content of STATUSES_FILE."""
    return _encode({"Written": now_ns, "Boot": boot_id, "Statuses": statuses})


def _encode(body: dict[str, Any]) -> bytes:
    """Encode a file's content as Go does, which replaces bytes that are not UTF-8."""
    return gojson.dump(gojson.render(gojson.Ordered(body)))


def _write_files(files: Files, batch: Mapping[str, _PendingWrite]) -> dict[str, OSError]:
    """Apply a batch of changes, continuing after failures, and return the errors by path. Runs on a thread."""
    errors_by_path: dict[str, OSError] = {}
    paths_by_directory: dict[str, list[str]] = {}
    for path, change in batch.items():
        directory = path.rpartition("/")[0]
        try:
            if change.data is not None:
                _make_directory(files, directory)
                if change.sync:
                    files.write_atomic(path, change.data, mode=0o600, sync=True, sync_folder=False)
                    paths_by_directory.setdefault(directory, []).append(path)
                else:
                    _write_status(files, path, change.data)
            elif files.exists(path):
                files.remove(path)
        except OSError as error:
            errors_by_path[path] = error
    for directory, paths in paths_by_directory.items():
        try:
            files.sync_dir(directory)
        except OSError as error:
            errors_by_path |= dict.fromkeys(paths, error)
    return errors_by_path


def _write_status(files: Files, path: str, data: bytes) -> None:
    """Replace a status file.

    On failure, remove it so that the next start cannot load old statuses, and raise the OSError.
    """
    try:
        files.write_atomic(path, data, mode=0o600, sync=False, sync_folder=False)
    except OSError:
        if files.exists(path):
            files.remove(path)
        raise


def _make_directory(files: Files, directory: str) -> None:
    """Create a directory and its parents so that they survive a power failure."""
    if directory and not files.is_dir(directory):
        parent = directory.rpartition("/")[0]
        _make_directory(files, parent)
        files.make_dirs(directory, mode=0o700)
        files.sync_dir(parent or "/")


def _parse_saved_service(body: Any) -> SavedService:
    service = replace(
        _from_json(NodeService, _require_object(body["Service"])),
        locally_registered_as_sidecar=body.get("LocallyRegisteredAsSidecar") is True,
    )
    return SavedService(service, str(body.get("Token", "")))


def _parse_saved_check(body: Any) -> SavedCheck:
    kind = body.get("ChkType")
    return SavedCheck(
        _from_json(HealthCheck, _require_object(body["Check"])),
        None if kind is None else _from_json(CheckType, _require_object(kind)),
        str(body.get("Token", "")),
        str(body.get("Source", REMOTE)),
    )


def _require_object(value: Any) -> Any:
    if not isinstance(value, dict):
        raise ValueError("the saved definition is not a JSON object")
    return value


def _from_json(struct_type: type[Any], value: Any) -> Any:
    """Build a struct from its JSON form by passing plain values under their Go names to the msgpack builder."""
    return msgpack.build(struct_type, _as_wire(value))


def _as_wire(value: Any) -> Any:
    if isinstance(value, str):
        return value.encode("utf-8", "surrogateescape")
    if isinstance(value, list):
        return [_as_wire(item) for item in value]
    if isinstance(value, dict):
        return {key.encode("utf-8", "surrogateescape"): _as_wire(item) for key, item in value.items()}
    return value


__all__ = ["Persistence", "SavedCheck", "SavedService", "TTLState", "lock_data_dir", "node_id", "validate_node_id"]
