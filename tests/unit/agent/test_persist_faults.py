"""A registration is acknowledged only when its file is durable."""

import errno

import pytest

from pyconsul_agent.agent.services.persist import Persistence
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.structs.catalog import NodeService
from tests.support.raft_cluster import Recorder


class FilesWithFailingDirectorySync(RealFiles):
    def sync_dir(self, path):
        raise OSError(errno.EIO, "cannot sync", path)


async def on_this_thread(work):
    return work()


async def test_failed_directory_sync_fails_the_registration(tmp_path):
    services = tmp_path / "services"
    services.mkdir()
    persistence = Persistence(FilesWithFailingDirectorySync(), str(tmp_path), on_this_thread, Recorder())
    persistence.save_service(NodeService(id="web", service="web"), "")
    with pytest.raises(OSError, match="cannot sync") as caught:
        await persistence.wait_persisted(0)
    assert caught.value.filename == str(services)
