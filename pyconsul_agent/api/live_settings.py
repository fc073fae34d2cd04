"""Live settings: a pydantic model that is built from the keys under a prefix and replaced after each valid change."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from pyconsul_agent.api.caller import Caller, run_blocking
from pyconsul_agent.api.calls import PARSE_ERRORS, ReadOptions
from pyconsul_agent.api.durations import Duration, to_seconds
from pyconsul_agent.api.endpoints.kv_calls import Entry, read_tree
from pyconsul_agent.api.errors import RequestFailed, is_passing
from pyconsul_agent.api.jobs import BackgroundJob, LatestValueQueue, call_back, check_callback
from pyconsul_agent.api.local_copy import LocalCopy
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.shielding import shielded
from pyconsul_agent.api.watching import Watch
from pyconsul_agent.errors import ConfigError, ConsulError

if TYPE_CHECKING:  # an extra may be missing
    from pydantic import BaseModel

S = TypeVar("S", bound="BaseModel")

INITIAL_LOAD_TIMEOUT_S = 3.0
"""The timeout for each request of the initial load."""
AFTER_FORK_S = 1.0
"""The timeout for each request of the first load in a forked child, which can fall back on its parent's value."""
RETRY_S = 2.0
"""The pause between reads while the token is denied. A watch would not notice newly granted permissions."""
SAVE_TIMEOUT_S = 1.0
"""How long a change waits for the local copy to be written."""
SAVE_POLL_S = 0.005
WAIT_TIMEOUT_S = 10.0
WAIT_POLL_S = 0.005


class _LiveSettingsBase(Generic[S]):  # noqa: UP046 - `get_type_hints` cannot see a class's type parameter
    """The loading logic shared by the async and blocking live settings."""

    def __init__(
        self,
        caller: Caller,
        model: type[S],
        prefix: str,
        local_copy: str | os.PathLike[str] | None,
        on_change: Callable[[S], object] | None,
    ) -> None:
        from pyconsul_agent.api.for_settings import SettingsKeys  # noqa: PLC0415 - an extra

        self._caller = caller
        self._keys = SettingsKeys(model, prefix)
        self._local_copy = None if local_copy is None else LocalCopy(local_copy, is_durable=True)
        self._on_change = check_callback("on_change", on_change, caller)
        self._value: S | None = None
        self._used_keys: list[str] = []
        """The keys that `_value` was built from. If there are none, it has only the model's defaults."""
        self._error: ConsulError | None = None
        self._watch: Watch[list[Entry]] | None = None
        self._has_warned_of_defaults = False
        self._saved_keys: dict[str, str] | None = None
        self._job: BackgroundJob | None = None
        self._is_closed = False
        self._on_change_job: BackgroundJob | None = None
        self._report_queue: LatestValueQueue[S] = LatestValueQueue()
        self._save_queue: LatestValueQueue[tuple[dict[str, str], bool]] = LatestValueQueue()

    def __repr__(self) -> str:
        return f"<LiveSettings {self._keys.folder!r}>"

    @property
    def value(self) -> S:
        """The latest valid settings.

        Each change creates a new object, so hold on to one value for a consistent view throughout a request.
        """
        if self._value is None:
            raise ConsulError(f"the settings under {self._keys.folder} have not been read: use them in `async with`")
        return self._value

    @property
    def error(self) -> ConsulError | None:
        """The reason the keys in Consul were rejected, have all disappeared, or could not be read.

        This is None if `value` reflects those keys.
        """
        watch = self._watch
        return self._error or (None if watch is None else watch.failure)

    async def _wait_until(self, condition: Callable[[S], object], timeout: Duration) -> S:
        timeout_s = to_seconds(timeout)
        deadline = self._caller.now() + timeout_s
        while True:
            value = self.value
            if condition(value):
                return value
            if self._caller.now() >= deadline:
                text = f"the settings under {self._keys.folder} did not meet the condition within {timeout_s:g} s"
                error = self.error
                raise TimeoutError(text if error is None else f"{text}: {error}")
            await self._caller.pause(WAIT_POLL_S)

    async def _load(self) -> None:
        """Load the initial value from the leader, falling back to the local copy and then to any server.

        The local copy is used after any failure, so that neither a bad edit nor an expired token prevents new workers
        from starting.
        """
        try:
            await self._read({"timeout": INITIAL_LOAD_TIMEOUT_S})
        except (RequestFailed, ConfigError) as error:
            if self._load_copy():
                self._record_error(error)
            elif isinstance(error, ConfigError) or not is_passing(error):
                raise
            else:
                await self._read({"timeout": INITIAL_LOAD_TIMEOUT_S, "stale": True})

    async def _read(self, options: ReadOptions) -> bool:
        call = read_tree(self._keys.folder, options)
        reply = await self._caller.send_call(call, call.target(), call.timeout_s)
        return await self._accept(self._caller, call.result(reply), reply.is_filtered, options)

    async def _accept(
        self, caller: Caller, entries: list[Entry], is_filtered: bool | None, options: ReadOptions
    ) -> bool:
        """Validate and apply new entries, and return whether the value changed. Raises ConsulError."""
        used_keys = self._keys.used(entries)
        previous_keys = self._used_keys if is_filtered is not False else ()
        await self._keys.check_access(caller, entries, is_filtered, options, previous_keys)
        if not used_keys and self._value is None:
            self._load_copy()
        if not used_keys and self._used_keys:
            raise ConfigError(f"all settings under {self._keys.folder} have disappeared from Consul")
        value = self._keys.validated(entries)
        self._used_keys = used_keys
        if not used_keys and not self._has_warned_of_defaults:
            self._has_warned_of_defaults = True
            self._keys.warn_of_defaults()
        has_changed = value != self._value
        if has_changed:
            self._value = value
        if self._error is not None:
            LOG.info("the settings under %s are up to date again", self._keys.folder)
        self._error = None
        texts = {entry.key: entry.value.decode(errors="surrogateescape") for entry in entries}
        if self._local_copy is not None and texts != self._saved_keys:
            self._saved_keys = texts
            await self._save_copy(caller, self._local_copy, texts, replaces=bool(used_keys))
        return has_changed

    async def _save_copy(self, caller: Caller, local_copy: LocalCopy, texts: dict[str, str], *, replaces: bool) -> None:
        """Write the local copy in a thread, so that a hung disk stops neither the reloads nor the event loop.

        Without `replaces`, an existing file is kept. It may have settings that only another process has seen.
        """
        save_queue = self._save_queue

        def save_all() -> None:
            for keys, may_replace in save_queue:
                if may_replace or not os.path.exists(local_copy.path):
                    local_copy.save({"prefix": self._keys.folder, "keys": keys})

        if not save_queue.put((texts, replaces)):
            return
        threading.Thread(target=save_all, name=f"settings {self._keys.folder}: local copy", daemon=True).start()
        end = caller.now() + SAVE_TIMEOUT_S
        while save_queue.has_worker:
            if caller.now() >= end:
                LOG.warning(
                    "the local copy %s has not been saved after %g s: check its disk", local_copy.path, SAVE_TIMEOUT_S
                )
                return
            await caller.pause(SAVE_POLL_S)

    def _load_copy(self) -> bool:
        saved_copy = None if self._local_copy is None else self._local_copy.load()
        if self._local_copy is None or saved_copy is None:
            return False
        document, _ = saved_copy
        try:
            if document["prefix"] != self._keys.folder:
                raise ValueError(f"the file was saved for the prefix {document['prefix']}")
            entries = [Entry(key, text.encode(errors="surrogateescape"), 0) for key, text in document["keys"].items()]
            self._value, self._used_keys = self._keys.validated(entries), self._keys.used(entries)
        except (ConfigError, *PARSE_ERRORS) as error:
            LOG.warning("cannot use the local copy %s: %s", self._local_copy.path, error)
            return False
        return True

    def _record_error(self, error: ConsulError) -> None:
        if str(error) != str(self._error):
            LOG.warning("keeping the last good value of the settings under %s: %s", self._keys.folder, error)
        self._error = error

    async def _watch_changes(self, caller: Caller) -> None:
        """Apply each change until the client is closed, retrying during outages."""
        call = replace(read_tree(self._keys.folder, {}), warns_if_hidden=False)
        watch = None
        while True:
            self._watch = watch = watch or Watch(caller, call)
            try:
                entries = await watch.next()
                if await self._accept(caller, entries, watch.is_filtered, {"timeout": INITIAL_LOAD_TIMEOUT_S}):
                    self._report_change()
            except ConfigError as error:
                self._record_error(error)
            except RequestFailed as error:
                self._record_error(error)
                watch = None
                await caller.pause(RETRY_S)
            except ConsulError as error:
                LOG.info("the settings under %s are no longer being reloaded: %s", self._keys.folder, error)
                return

    def _report_change(self) -> None:
        """Call `on_change` in a separate job, so that a slow callback does not block reloading."""
        description = f"the on_change callback for the settings under {self._keys.folder}"
        report_queue = self._report_queue

        async def report_all(caller: Caller) -> None:
            for value in report_queue:
                if not self._is_closed:
                    await call_back(caller, self._on_change, description, value)

        if self._on_change is not None and self._value is not None and report_queue.put(self._value):
            self._on_change_job = BackgroundJob(description, self._caller, report_all)

    def _start(self, work: Callable[[Caller], Any]) -> None:
        self._job = BackgroundJob(f"settings {self._keys.folder}", self._caller, work)

    async def _stop(self) -> None:
        self._is_closed = True
        jobs = [job for job in (self._job, self._on_change_job) if job is not None]
        self._job = self._on_change_job = None
        for job in jobs:
            job.stop()
        for job in jobs:
            await job.join(0)


class LiveSettings(_LiveSettingsBase[S]):
    """Settings that reload automatically. Use as `async with consul.live_settings(Settings, "shop") as settings`.

    A background task reloads them until the block exits.
    """

    async def __aenter__(self) -> Self:
        if self._job is not None:
            raise RuntimeError(f"the settings under {self._keys.folder} are already in use")
        self._is_closed, self._report_queue = False, LatestValueQueue()
        await self._load()
        self._start(self._watch_changes)
        return self

    async def __aexit__(self, *_: object) -> None:
        await shielded(self._caller, self._stop())

    async def wait_until(self, condition: Callable[[S], object], timeout: Duration = WAIT_TIMEOUT_S) -> S:
        """Wait until `condition(value)` is true, and return that value. Raises TimeoutError, which includes `error`."""
        return await self._wait_until(condition, timeout)


class BlockingLiveSettings(_LiveSettingsBase[S]):
    """Settings that reload automatically. Create them with `settings = consul.live_settings(Settings, "shop")`.

    A background thread reloads them until you close the settings or their client.
    """

    def __init__(
        self,
        caller: Caller,
        model: type[S],
        prefix: str,
        local_copy: str | os.PathLike[str] | None,
        on_change: Callable[[S], object] | None,
    ) -> None:
        super().__init__(caller, model, prefix, local_copy, on_change)
        self._started_pids: dict[int, object] = {os.getpid(): self}
        """Records, by process ID, that reloading has started.

        `setdefault` ensures without a lock that only one thread starts it.
        """
        run_blocking(self._load())
        self._start(self._watch_changes)

    @property
    def value(self) -> S:
        """The latest valid settings. In a forked child, the first access reloads them and starts a new thread."""
        if os.getpid() not in self._started_pids and not self._is_closed:
            claim = object()
            if self._started_pids.setdefault(os.getpid(), claim) is claim:
                self._started_pids = {os.getpid(): claim}  # a descendant may get the ID of a process that has exited
                self._resume_after_fork()
        return super().value

    def _resume_after_fork(self) -> None:
        # The threads of the old queues did not survive the fork.
        self._report_queue = LatestValueQueue()
        self._save_queue = LatestValueQueue()
        has_changed = False

        async def follow(caller: Caller) -> None:
            if has_changed:
                self._report_change()
            await self._watch_changes(caller)

        try:
            has_changed = run_blocking(self._read({"timeout": AFTER_FORK_S}))
        except ConsulError as error:
            self._record_error(error)
        finally:
            self._start(follow)

    def wait_until(self, condition: Callable[[S], object], timeout: Duration = WAIT_TIMEOUT_S) -> S:
        """Wait until `condition(value)` is true, and return that value. Raises TimeoutError, which includes `error`."""
        return run_blocking(self._wait_until(condition, timeout))

    def close(self) -> None:
        """Stop reloading. `value` keeps returning the last settings."""
        self._is_closed = True
        if os.getpid() in self._started_pids:
            run_blocking(self._stop())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
