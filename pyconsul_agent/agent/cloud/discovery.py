"""Cloud auto-join: resolves the `provider=...` and `exec=...` strings among the join addresses."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

from pyconsul_agent.agent.cloud.settings import AWS_CHOICES, Settings, effective_choice, parse_settings
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env import package_files
from pyconsul_agent.env.aws.programs import run_program
from pyconsul_agent.env.base import Process
from pyconsul_agent.errors import NetError
from pyconsul_agent.wire.cloud_join import is_cloud_join, without_secrets

LOOKUP_TIMEOUT_S = 90.0
"""The timeout for resolving one string, including all pages and retries."""
OUTPUT_BYTES_MAX = 4 * 1024 * 1024

Provider = Callable[[Settings], Awaitable[list[str]]]
"""A function that returns addresses to join. Raises NetError."""


class Discovery:
    """Resolves auto-join strings, but only configured ones, because they can name files to read and programs to run."""

    def __init__(self, join_addresses: Iterable[str], providers: Mapping[str, Provider], log: Log) -> None:
        self._settings: dict[str, Settings] = {}
        self._problems: dict[str, str] = {}
        for text in filter(is_cloud_join, join_addresses):
            try:
                self._settings[text] = parse_settings(text)
            except ValueError as error:
                self._problems[text] = str(error)
        self._providers = providers
        self._log = log

    async def addresses(self, join_addresses: Sequence[str]) -> list[str]:
        """Return the plain and the newly discovered addresses, without duplicates.

        Raises NetError if there are none.
        """
        results = await asyncio.gather(*map(self._find_addresses, join_addresses))
        all_addresses = [address for addresses, _ in results for address in addresses]
        if not all_addresses:
            raise NetError(f"No servers to join: {'; '.join(problem for _, problem in results)}")
        return list(dict.fromkeys(all_addresses))

    async def _find_addresses(self, text: str) -> tuple[list[str], str]:
        """Return the addresses for one string, and the reason to report if there are none."""
        if text in self._problems:
            return [], self._problems[text]
        if (settings := self._settings.get(text)) is None:
            return [text], ""
        redacted_text = without_secrets(text)
        try:
            async with timeout(LOOKUP_TIMEOUT_S):
                addresses = await self._providers[settings["provider"]](settings)
        except (NetError, TimeoutError) as error:
            problem = f"discover-{settings['provider']}: {str(error) or f'no response within {LOOKUP_TIMEOUT_S:.0f}s'}"
            self._log.error("Cannot discover address", address=redacted_text, error=problem)
            return [], problem
        self._log.info("Discovered servers", address=redacted_text, servers=" ".join(addresses))
        return addresses, f"{redacted_text} found no addresses"


async def aws_addresses(process: Process, environ: Mapping[str, str], settings: Settings) -> list[str]:
    """Look up addresses for the `aws` provider by running `env.aws.lookup`. Secrets are passed on standard input."""
    addresses = await run_program(
        process,
        package_files.program_command(package_files.AWS_LOOKUP, *package_files.AWS_IMPORTS),
        {**settings, **{key: effective_choice(settings, key) for key in AWS_CHOICES}},
        environ=environ,
        timeout_s=LOOKUP_TIMEOUT_S,
        output_bytes_max=OUTPUT_BYTES_MAX,
    )
    return list(addresses)
