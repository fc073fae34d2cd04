"""Runs `consul exec` jobs on this node.

This requires `disable_remote_exec = false`, because any client that may fire the event and write under the prefix can
run programs as the agent's user.

The event names a prefix and a session, and the job is stored at `<prefix>/<session>/job`. The agent writes under
`<prefix>/<session>/<node>/`: first `ack`, then `out/00000`, `out/00001`, ... (an empty one is a heartbeat), and finally
`exit`. Every write acquires its key for the session. If the session has ended because its owner is gone, the write is
refused and the program is killed.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import json
from collections.abc import Awaitable, Callable

from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.agent.events import Event
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Files, Process
from pyconsul_agent.errors import ConsulError, DecodeError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import KVS_APPLY, KVS_GET
from pyconsul_agent.structs.requests import KeyRequest, KVSRequest

JOBS_MAX = 16
"""The maximum number of concurrent jobs. Further jobs are not acknowledged."""
JOB_S_MAX = 24 * 3600.0
CHUNK_BYTES = 4096
CHUNK_DEADLINE_S = 0.5
"""How long to wait before writing a partial chunk."""
BACKLOG_BYTES_MAX = 4 * 1024 * 1024
"""The limit for unwritten output. The excess is dropped, and a notice is inserted in its place."""
OUTPUT_DROPPED_NOTICE = b"\n[output dropped: the cluster takes it too slowly]\n"
NAME_CHARACTERS_MAX = 512
WAIT_S_MIN, WAIT_S_MAX = 0.1, 3600.0
EXIT_COULD_NOT_RUN = 255
SHELL = "/bin/sh"
TEMP_DIRECTORY = "/tmp"  # noqa: S108 - the file names are unpredictable
WriteKey = Callable[[str, bytes], Awaitable[None]]


class RemoteCommand(Record):
    """A remote exec job: a shell command, a program with arguments, or a script."""

    command: str
    arguments: tuple[str, ...]
    script: bytes
    wait_s: float


class _SessionEnded(Exception):
    """The session has ended, so no client is waiting for the result."""


def read_target(payload: bytes | None) -> tuple[str, str]:
    """Return the prefix and the session that an event names. Raises DecodeError."""
    value = _parse_json_object(payload or b"")
    prefix = value.get("Prefix")
    session = value.get("Session")
    for part in (prefix, session):
        if not isinstance(part, str) or not part or len(part) > NAME_CHARACTERS_MAX:
            raise DecodeError("no prefix or session in a remote exec event")
    assert isinstance(prefix, str) and isinstance(session, str)
    return prefix.strip("/"), session


def read_job(value: bytes | None) -> RemoteCommand:
    """Parse a job from a key's value. Raises DecodeError."""
    spec = _parse_json_object(value or b"")
    command, arguments, script, wait = (spec.get(key) for key in ("Command", "Args", "Script", "Wait"))
    argv = arguments if isinstance(arguments, list) else []
    if not all(isinstance(word, str) and "\0" not in word for word in argv):
        raise DecodeError("arguments of a remote exec job are not strings")
    try:
        script_bytes = base64.b64decode(script, validate=True) if isinstance(script, str) else b""
    except binascii.Error, ValueError:
        raise DecodeError("the script of a remote exec job is not valid base64") from None
    if isinstance(command, str) and "\0" in command:
        raise DecodeError("the command of a remote exec job contains a NUL character")
    wait_s = wait / 1e9 if isinstance(wait, int | float) and not isinstance(wait, bool) else 0.0
    text = command if isinstance(command, str) else ""
    return RemoteCommand(text, tuple(argv), script_bytes, min(max(wait_s, WAIT_S_MIN), WAIT_S_MAX))


def _parse_json_object(data: bytes) -> dict[str, object]:
    try:
        value = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise DecodeError(f"a remote exec message is not JSON: {error}") from None
    if not isinstance(value, dict):
        raise DecodeError("a remote exec message is not an object")
    return value


class _OutputBuffer:
    """A bounded buffer of program output that has not been written to the KV store yet."""

    def __init__(self) -> None:
        self._pending_bytes = bytearray()
        self._is_dropping = False
        self._wake = asyncio.Event()
        self.ended = False

    def feed(self, data: bytes) -> None:
        """Append output, dropping whatever exceeds the limit."""
        free_bytes = BACKLOG_BYTES_MAX - len(self._pending_bytes)
        self._pending_bytes += data[: max(free_bytes, 0)]
        if len(data) <= free_bytes:
            self._is_dropping = self._is_dropping and free_bytes < BACKLOG_BYTES_MAX // 2
        elif not self._is_dropping:
            self._pending_bytes += OUTPUT_DROPPED_NOTICE
            self._is_dropping = True
        self._wake.set()

    def end(self) -> None:
        """Mark the end of the output."""
        self.ended = True
        self._wake.set()

    async def chunk(self, idle_timeout_s: float) -> bytes | None:
        """Return the next chunk: empty if there was no output for `idle_timeout_s`, or None after the last one."""
        if not self._pending_bytes and not self.ended:
            await self._wait_for_wakeup(idle_timeout_s)
        if self._pending_bytes and len(self._pending_bytes) < CHUNK_BYTES and not self.ended:
            try:
                async with timeout(CHUNK_DEADLINE_S):
                    while len(self._pending_bytes) < CHUNK_BYTES and not self.ended:
                        self._wake.clear()
                        await self._wake.wait()
            except TimeoutError:
                pass  # send the partial chunk
        data = self._pending_bytes.take_bytes(min(CHUNK_BYTES, len(self._pending_bytes)))
        return None if self.ended and not data else data

    async def _wait_for_wakeup(self, limit_s: float) -> None:
        self._wake.clear()
        try:
            async with timeout(limit_s):
                await self._wake.wait()
        except TimeoutError:
            return


class RemoteExec:
    """Handles remote execution events. The caller starts one task per event."""

    def __init__(
        self,
        caller: RPCCaller,
        process: Process,
        files: Files,
        log: Log,
        *,
        node: str,
        datacenter: str,
        token: Callable[[], str],
        make_temp_path: Callable[[], str],
    ) -> None:
        """Create the handler. `make_temp_path` returns a new file name for a script."""
        self._caller = caller
        self._process = process
        self._files = files
        self._log = log
        self._node = node
        self._datacenter = datacenter
        self._token = token
        self._make_temp_path = make_temp_path
        self._running_count = 0

    async def run(self, event: Event) -> None:
        """Run the job that an event names. Failures caused by other nodes or clients are logged, not raised."""
        self._log.debug("received remote exec event", id=event.id)
        if self._running_count >= JOBS_MAX:
            self._log.warn("remote exec refused: too many jobs are running", id=event.id)
            return
        self._running_count += 1
        try:
            await self._run(event)
        except (ConsulError, _SessionEnded) as error:
            self._log.error("remote exec ended early", id=event.id, error=str(error))
        finally:
            self._running_count -= 1

    async def _run(self, event: Event) -> None:
        prefix, session = read_target(event.payload)
        job = await self._read_job(prefix, session)
        if job is None:
            self._log.debug("remote exec aborted, job spec missing", id=event.id)
            return
        node_prefix = f"{prefix}/{session}/{self._node}"

        async def write(name: str, value: bytes) -> None:
            await self._write(f"{node_prefix}/{name}", value, session)

        await write("ack", b"")
        exit_code = await self._execute(job, write)
        await write("exit", str(exit_code).encode())

    async def _read_job(self, prefix: str, session: str) -> RemoteCommand | None:
        """Read the job from any server, and fall back to the leader if that server does not have it yet."""
        key = f"{prefix}/{session}/job".encode("utf-8", "surrogateescape")
        for stale in (True, False):
            request = KeyRequest(datacenter=self._datacenter, key=key, allow_stale=stale, token=self._token())
            reply = await self._caller.call(KVS_GET, request)
            if reply.entries:
                return read_job(reply.entries[0].value)
        return None

    async def _write(self, key: str, value: bytes, session: str) -> None:
        """Write a key under the session's lock. Raises RPCError, or _SessionEnded if the session has ended."""
        row = DirEntry(key=key.encode("utf-8", "surrogateescape"), value=value or None, session=session)
        request = KVSRequest(datacenter=self._datacenter, op="lock", dir_ent=row, token=self._token())
        if not await self._caller.call(KVS_APPLY, request):
            raise _SessionEnded(f"write of {key} failed")

    async def _execute(self, job: RemoteCommand, write: WriteKey) -> int:
        """Run the job and return its exit code. On any exit, stop the program and remove the script file."""
        script = ""
        arguments = list(job.arguments)
        if job.script:
            script = self._make_temp_path()
            self._files.write_atomic(script, job.script, mode=0o700)
        if not arguments:
            arguments = [SHELL, "-c", script or job.command]
        self._log.info("remote exec", command=" ".join(arguments))
        output = _OutputBuffer()
        program = asyncio.get_running_loop().create_task(
            self._run_program(arguments, output), name="remote exec program"
        )
        try:
            await _upload_output(output, write, job.wait_s)
            return await program
        finally:
            program.cancel()
            await asyncio.wait([program])
            if script:
                self._files.remove(script)

    async def _run_program(self, arguments: list[str], output: _OutputBuffer) -> int:
        try:
            result = await self._process.run(
                arguments, timeout_s=JOB_S_MAX, output_bytes_max=CHUNK_BYTES, on_output=output.feed
            )
        except OSError as error:
            self._log.debug("failed to start remote exec", error=str(error))
            return EXIT_COULD_NOT_RUN
        finally:
            output.end()
        return max(result.exit_code, -1)


async def _upload_output(output: _OutputBuffer, write: WriteKey, wait_s: float) -> None:
    number = 0
    while (chunk := await output.chunk(wait_s)) is not None:
        await write(f"out/{number:05x}", chunk)
        number += 1
