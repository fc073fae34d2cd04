"""Detects configuration files that would prevent a restart, before anyone reloads or restarts the agent."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.app.settings import grpc_tls_settings, tls_settings
from pyconsul_agent.config.options import Options
from pyconsul_agent.config.origins import Origins, add_error_locations
from pyconsul_agent.config.secret_files import current_secrets, loaded_secrets
from pyconsul_agent.config.sources import current_files
from pyconsul_agent.env.base import Env, Worker
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.tls.contexts import file_contents

CHECK_INTERVAL_S = 10.0


class ConfigCheck:
    """Reads the configuration, secret and TLS files regularly, and validates them after a change. It applies nothing.

    `reread` and `load_tls` load the files as startup does, and raise ConfigError. The files are read in a dedicated
    thread, so a hung file system delays nothing else.
    """

    def __init__(
        self, options: Options, env: Env, reread: Callable[[], Options], load_tls: Callable[[Options], object]
    ) -> None:
        self._options = options
        self._env = env
        self._worker: Worker | None = None
        self._validated_files: object = None
        self._reread = reread
        self._load_tls = load_tls
        self.error: str | None = None
        """The reason why the files currently on disk are invalid, or None if they are valid."""

    async def run(self) -> None:
        """Check the files periodically until cancelled.

        Returns immediately if there are no files that can be reread.
        """
        if not self._can_reread_config(self._options.origins):
            return
        worker = self._worker = self._worker or self._env.blocking.worker("configuration check", may_abandon=True)
        if self._validated_files is None:
            origins = self._options.origins
            self._validated_files = (tuple(origins.files), loaded_secrets(origins)), await worker(self._tls_files)
        while True:
            await sleep(CHECK_INTERVAL_S)
            try:
                files_on_disk = await worker(self._config_files), await worker(self._tls_files)
                if files_on_disk != self._validated_files:
                    new_options = await worker(self._reread)
                    with add_error_locations(new_options.origins):
                        await worker(partial(self._load_tls, new_options))
                    self._options = new_options
                    self._validated_files = files_on_disk
            except (ConfigError, OSError, ValueError) as error:
                self.error = str(error)
            else:
                self.error = None

    def _can_reread_config(self, origins: Origins) -> bool:
        """Return whether there are configuration paths and all can be reread, unlike a pipe such as /dev/stdin."""
        files = self._env.files
        return bool(origins.paths) and all(files.is_file(path) or files.is_dir(path) for path in origins.paths)

    def _config_files(self) -> object:
        origins = self._options.origins
        return current_files(origins, self._env.files), current_secrets(origins, self._env.files)

    def _tls_files(self) -> list[tuple[str, bytes]]:
        rpc_tls, https_tls, _ = tls_settings(self._options)
        return file_contents(self._env.files, rpc_tls, https_tls, grpc_tls_settings(self._options))
