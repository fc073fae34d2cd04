"""Replaces the raft configuration at startup with the operator's `raft/peers.json`, if that file exists."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pyconsul_agent.aio.defects import log_command_defect
from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import ConfigError, RaftError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.runtime.raft import recovery as raft_recovery
from pyconsul_agent.runtime.raft.storage import RaftStorage
from pyconsul_agent.server.history.folder import TERMS_FILE
from pyconsul_agent.state.store import Store


async def recover_if_requested(env: Env, directory: str, make_storage: Callable[[], RaftStorage], log: Log) -> bool:
    """Apply `<directory>/peers.json` before raft starts, and return whether a recovery took place.

    `make_storage` must return an unshared storage, because it is closed afterwards. The file is removed last, so that
    the whole recovery is repeated after a crash.

    Raises ConfigError (invalid file), RaftError (nothing to recover) or StorageError.
    """
    files = env.files
    has_stale_peers_file = files.exists(f"{directory}/peers.json") and not files.exists(f"{directory}/peers.info")
    try:
        configuration = raft_recovery.requested_configuration(files, directory)
    except ConfigError as error:
        raise ConfigError(f"recovery failed to parse {error}") from None
    if has_stale_peers_file:
        log.warn("removed a peers.json that existed before the first start; see peers.info", path=directory)
    if configuration is None:
        return False
    storage = make_storage()
    worker = env.blocking.worker("raft recovery")
    try:
        machine = StateMachine(
            Store(), env.clock.monotonic, warn=lambda text: log.warn(text), on_defect=partial(log_command_defect, log)
        )
        await raft_recovery.recover(storage, machine, configuration, blocking=worker, log=log)
    except RaftError as error:
        raise RaftError(f"recovery failed: {error}") from error
    finally:
        await storage.close()
        await worker.close()
    if files.exists(terms_path := f"{directory}/history/{TERMS_FILE}"):  # invalidates earlier journal positions
        files.remove(terms_path)
        files.sync_dir(f"{directory}/history")
    raft_recovery.remove_peers_file(files, directory)
    return True
