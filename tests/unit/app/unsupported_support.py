"""What test_unsupported.py shares with other tests."""

from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.base import InterfaceAddress
from tests.support.memory_files import MemoryFiles

IP = "10.0.0.1"
INTERFACES = [InterfaceAddress("eth0", IP, is_loopback=False, is_default_route=True)]


def make_options(*, dev=False, **flags):
    flags = {"data_dir": "/d", "bind_addr": IP, "client_addr": IP, **flags}
    return configure(Sources(flags=flags, dev_mode=dev), files=MemoryFiles(), interfaces=INTERFACES, hostname="host1")
