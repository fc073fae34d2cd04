"""What test_tls.py shares with other tests."""

from pyconsul_agent.env.base import InterfaceAddress

INTERFACES = [InterfaceAddress("eth0", "10.0.0.1", is_loopback=False, is_default_route=True)]
