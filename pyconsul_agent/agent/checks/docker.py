"""Docker checks: a command that the Docker Engine runs in a container, through its HTTP API.

The Engine cannot stop a running command, and closing the connection does not stop it either. After a timeout, no new
command is therefore started until the previous one has finished.
"""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import quote

from pyconsul_agent.agent.checks.runners import CheckDependencies, Probe, Result
from pyconsul_agent.agent.checks.status import CRITICAL, script_status, with_capture_note
from pyconsul_agent.agent.outgoing.client import Client, ResponseHead
from pyconsul_agent.agent.outgoing.response_parser import BodySink, HeadBuffer, TailBuffer
from pyconsul_agent.errors import NetError, NetTimeout
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.checks import CheckType
lazy from pyconsul_agent.agent.outgoing.docker_engine import BadHost, DockerEngine

CALL_TIMEOUT_S = 10.0
"""The timeout for calls that the Engine handles without waiting for a command."""
DEFAULT_COMMAND_TIMEOUT_S = 86_400.0
"""The command timeout for checks that do not specify one."""
ERROR_BYTES_MAX = 512
ANSWER_BYTES_MAX = 256 * 1024
FRAME_HEADER_BYTES = 8


def probe(check: CheckType, dependencies: CheckDependencies, output_bytes_max: int) -> Probe:
    """Create the probe for a `docker` check."""
    return dependencies.docker.probe(check, output_bytes_max=output_bytes_max)


class DockerFailed(Exception):
    """The Engine refused a request. The message becomes the check's output."""


class OutputDecoder:
    """Extracts a command's stdout and stderr from the Engine's frames (stream type, three zeros, length, data).

    Data that does not start like a frame, such as an error message, is passed through unchanged.
    """

    def __init__(self, body: BodySink) -> None:
        self._body = body
        self._frame_header = b""
        self._frame_bytes_left = 0
        self._is_unframed = False

    def feed(self, data: bytes) -> None:
        """Decode the next part of the response body. See `BodySink`."""
        while data:
            if self._is_unframed or self._frame_bytes_left:
                if self._is_unframed:
                    chunk = data
                    data = b""
                else:
                    chunk = data[: self._frame_bytes_left]
                    data = data[self._frame_bytes_left :]
                self._frame_bytes_left = max(self._frame_bytes_left - len(chunk), 0)
                self._body.feed(chunk)
                continue
            missing_bytes = FRAME_HEADER_BYTES - len(self._frame_header)
            self._frame_header, data = self._frame_header + data[:missing_bytes], data[missing_bytes:]
            if self._frame_header[0] > 2 or self._frame_header[1:4].strip(b"\0"):
                self._is_unframed = True
                self._body.feed(self._frame_header)
            elif len(self._frame_header) == FRAME_HEADER_BYTES:
                self._frame_bytes_left, self._frame_header = int.from_bytes(self._frame_header[4:], "big"), b""


class DockerExecutor:
    """Runs check commands through the Docker Engine at `DOCKER_HOST`."""

    def __init__(self, client: Client, host: str = "") -> None:
        self._client = client
        self._host = host
        self._api_version: str | None = None
        """The API version that this Engine speaks, as a path prefix."""

    def probe(self, check: CheckType, *, output_bytes_max: int) -> Probe:
        """Run the check's command in its container, and map the exit code to a status."""
        container_id = check.docker_container_id
        exec_id = ""

        async def probe() -> Result:
            nonlocal exec_id
            try:
                if exec_id and (await self._inspect_exec(exec_id)).get("Running"):
                    return Result(CRITICAL, "the command from a previous run has not finished yet")
                exec_id = await self._create_exec(check)
                output = await self._run(exec_id, check, output_bytes_max)
                exit_code = (await self._inspect_exec(exec_id)).get("ExitCode")
            except DockerFailed as error:
                return Result(CRITICAL, str(error))
            except NetTimeout:
                return Result(CRITICAL, "context deadline exceeded")
            except NetError as error:
                self._api_version = None  # the Engine may come back with a different version
                return Result(CRITICAL, f"create exec failed for container {container_id}: {error}")
            return Result(script_status(exit_code if isinstance(exit_code, int) else -1), output)

        return probe

    async def _create_exec(self, check: CheckType) -> str:
        """Create an exec instance without starting it, and return its ID."""
        container_id = check.docker_container_id
        exec_config = {
            "AttachStdin": False,
            "AttachStdout": True,
            "AttachStderr": True,
            "Tty": False,
            "Cmd": list(check.script_args or ()),
        }
        response_body = HeadBuffer(ANSWER_BYTES_MAX)
        response = await self._send_request(
            "POST", f"/containers/{quote(container_id, safe='')}/exec", response_body, CALL_TIMEOUT_S, exec_config
        )
        if response.status == 404:
            raise DockerFailed(f"create exec failed for unknown container {container_id}")
        _require_status(response, 201, f"create exec failed for container {container_id}", response_body.data)
        return quote(str(_parse_json_object(response_body.data).get("Id", "")), safe="")

    async def _run(self, run: str, check: CheckType, limit: int) -> str:
        """Start an exec instance, wait for it to finish, and return its output."""
        output_buffer = TailBuffer(limit)
        timeout_s = seconds(check.timeout) or DEFAULT_COMMAND_TIMEOUT_S
        start = {"Detach": False, "Tty": False}
        response = await self._send_request(
            "POST", f"/exec/{run}/start", OutputDecoder(output_buffer), timeout_s, start
        )
        _require_status(
            response, 200, f"start exec failed for container {check.docker_container_id}", output_buffer.data
        )
        if response.problem:
            raise NetTimeout(response.problem)
        return with_capture_note(output_buffer.data, output_buffer.total, limit)

    async def _inspect_exec(self, run: str) -> dict[str, Any]:
        """Return the state of an exec instance, or an empty dict if the Engine no longer knows it."""
        response_body = HeadBuffer(ANSWER_BYTES_MAX)
        response = await self._send_request("GET", f"/exec/{run}/json", response_body, CALL_TIMEOUT_S)
        return _parse_json_object(response_body.data) if response.status == 200 else {}

    async def _send_request(
        self, method: str, path: str, body: BodySink, timeout_s: float, content: dict[str, Any] | None = None
    ) -> ResponseHead:
        """Send a request to the Engine. Raises NetError or DockerFailed."""
        engine = DockerEngine(self._client, self._host)
        try:
            if self._api_version is None:
                self._api_version = await engine.version()
            return await engine.ask(method, self._api_version + path, body, content, timeout_s)
        except BadHost as error:
            raise DockerFailed(str(error)) from None


def _require_status(response: ResponseHead, status: int, error_prefix: str, body: bytes) -> None:
    """Raise DockerFailed unless the response has the expected status."""
    if response.status != status:
        text = body[:ERROR_BYTES_MAX].decode("utf-8", "replace")
        raise DockerFailed(f"{error_prefix} with status {response.status}: {text}")


def _parse_json_object(data: bytes) -> dict[str, Any]:
    try:
        value = json.loads(data)
    except ValueError:
        value = None
    if not isinstance(value, dict):
        raise DockerFailed("the Docker Engine sent a response that cannot be read")
    return value
