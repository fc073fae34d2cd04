"""An S3 bucket, reached through child processes that run `s3_program`. Cancelling a call kills its process."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.env import package_files
from pyconsul_agent.env.aws.programs import run_program
from pyconsul_agent.env.base import Process

OPERATION_TIMEOUT_S = 120.0
SLOWEST_BYTES_PER_S = 64 * 1024
"""The slowest expected transfer rate, used to extend a copy's timeout according to its size."""
OUTPUT_BYTES_MAX = 1024 * 1024


class S3Bucket:
    """A client for the S3 bucket configured in `backup.s3`. Every method raises NetError with the cause and the fix."""

    def __init__(self, process: Process, environ: Mapping[str, str], settings: Mapping[str, Any]) -> None:
        self._process = process
        self._environ = environ
        self._settings = settings

    def url_of(self, name: str) -> str:
        """Return the `s3://` address of an object."""
        return f"s3://{self._settings['bucket']}/{self._settings['prefix']}{name}"

    async def sizes(self, containing: str, wanted: Sequence[str]) -> dict[str, int]:
        """Return the sizes of the objects whose names contain a substring.

        If there are too many, return only the last ones and those that were explicitly requested.
        """
        return dict(await self._run("sizes", OPERATION_TIMEOUT_S, containing=containing, wanted=wanted))

    async def copy(self, path: str, size: int, *, exists: bool) -> None:
        """Upload a file and verify it by reading it back. Skip the upload if the object `exists` and is identical."""
        await self._run("copy", OPERATION_TIMEOUT_S + size / SLOWEST_BYTES_PER_S, path=path, exists=exists)

    async def delete(self, names: Sequence[str]) -> None:
        """Delete the named objects from the bucket."""
        await self._run("delete", OPERATION_TIMEOUT_S, names=names)

    async def _run(self, operation: str, timeout_s: float, **arguments: object) -> Any:
        return await run_program(
            self._process,
            package_files.program_command(
                package_files.S3_PROGRAM, *package_files.AWS_IMPORTS, package_files.AWS_LOOKUP
            ),
            {"operation": operation, "settings": self._settings, "arguments": arguments},
            environ=self._environ,
            timeout_s=timeout_s,
            output_bytes_max=OUTPUT_BYTES_MAX,
        )
