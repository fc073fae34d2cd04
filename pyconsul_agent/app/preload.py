"""Imports the remaining modules soon after startup, so that a running agent does not depend on its files on disk.

Startup imports only what it needs. But `pip install` or a package manager may replace the files at any time, and a
feature first used after that would find them missing or load code from a different release.
"""

from __future__ import annotations

import gc
import importlib
from collections.abc import Iterator
from importlib.util import find_spec

from pyconsul_agent.config.options import Options
from pyconsul_agent.env import package_files
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.timeouts import sleep

PRELOAD_ENV_VAR = "PYCONSUL_PRELOAD"
"""The environment variable that disables preloading when set to 0.

Features are then loaded on first use, which saves memory where the files never change.
"""
DELAY_S = 1.0
ROOT_PACKAGE = "pyconsul_agent"
NON_AGENT_MODULES = (
    "__main__",
    "api",
    "app.rollback",
    "cli",
    "embed",
    "env.external_work",
    "env.link_faults",
    "env.loop_thread",
    "proxy",
    "pytest_plugin",
    "sim",
    "simulate",
    "sync",
    "xds.bootstrap",
    "xds.stat_tags",
)
PLAIN_CLIENT_EXCLUSIONS = (
    "acl.filters",
    "acl.logins",
    "acl.methods",
    "acl.visible",
    "app.enrollment",
    "app.first_start",
    "fsm",
    "ops.cluster",
    "ops.monitoring.findings.observations",
    "ops.monitoring.notifications",
    "ops.monitoring.problems",
    "raft",
    "runtime.raft",
    "runtime.rpc.accept",
    "runtime.rpc.requests",
    "runtime.rpc.served_streams",
    "runtime.rpc.server",
    "server",
    "state",
    "wire.backup",
    "wire.raft",
    "wire.snapshot",
    "wire.snapshot_records",
)
"""The modules that only servers and enrolled clients load. The latter share code with servers, and can become one."""
PRELOADED_LIBRARIES = (
    "_strptime",
    "cProfile",
    "cryptography.hazmat.backends.openssl",
    "cryptography.hazmat.primitives.asymmetric.x25519",
    "cryptography.hazmat.primitives.ciphers.aead",
    "cryptography.hazmat.primitives.hpke",
    "cryptography.hazmat.primitives.kdf.hkdf",
    "ctypes",
    "decimal",
    "encodings.idna",
    "encodings.utf_16",
    "encodings.utf_16_be",
    "encodings.utf_16_le",
    "encodings.utf_8_sig",
    "html",
    "mimetypes",
    "pstats",
    "unicodedata",
)
"""The external modules that our code or its libraries import lazily."""
OPTIONAL_LIBRARIES = ("pwd", "re2")
"""Lazily imported modules that some platforms lack."""


async def preload(options: Options, log: Log) -> None:
    """Load every module and file that this agent can use, one per event loop iteration."""
    await sleep(DELAY_S)
    try:
        for name in package_files.agent_package_files():
            package_files.read_text(name)
            await sleep(0)
        for name in needed_modules(options):
            importlib.import_module(name)
            await sleep(0)
    except Exception as error:  # top-level handler for this task
        log.error("Cannot load part of the program: restart the agent", error=f"{type(error).__name__}: {error}")
    else:
        # Code lives as long as the process, so the regular collections of `env.heap` need not walk it.
        gc.collect()
        gc.freeze()
        log.debug("Finished preloading all modules")


def needed_modules(options: Options) -> Iterator[str]:
    """Yield the names of the modules that an agent with these options can import."""
    skipped_modules = {
        *NON_AGENT_MODULES,
        *(package_files.module_name(name).removeprefix(f"{ROOT_PACKAGE}.") for name in package_files.PROGRAMS),
    }
    if not options.server and options.enrolled is None:
        skipped_modules.update(PLAIN_CLIENT_EXCLUSIONS)
    yield from _walk_submodules(ROOT_PACKAGE, skipped_modules)
    yield from PRELOADED_LIBRARIES
    yield from (name for name in OPTIONAL_LIBRARIES if find_spec(name) is not None)
    uses_kubernetes = any("k8s" in text for text in (*options.retry_join, *options.retry_join_wan))
    if uses_kubernetes and find_spec("yaml") is not None:
        yield "yaml"


def _walk_submodules(package: str, skipped_modules: set[str]) -> Iterator[str]:
    from pkgutil import iter_modules

    for module_info in iter_modules(importlib.import_module(package).__path__, f"{package}."):
        if module_info.name.removeprefix(f"{ROOT_PACKAGE}.") not in skipped_modules:
            yield module_info.name
            if module_info.ispkg:
                yield from _walk_submodules(module_info.name, skipped_modules)
