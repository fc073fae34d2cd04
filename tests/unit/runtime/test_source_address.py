"""The address from which an agent dials a server."""

import errno

import pytest

from pyconsul_agent.env.net_errors import source_failure
from pyconsul_agent.errors import DialError, DialRefused, SourceUnavailable
from pyconsul_agent.runtime.rpc.source_address import source_address


@pytest.mark.parametrize(
    ("bind_host", "server_host"),
    [
        ("10.0.0.2", "10.0.0.1"),
        ("10.0.0.2", "127.0.0.1"),
        ("127.0.0.2", "127.0.0.1"),
        ("fd00::2", "fd00::1"),
        ("::1", "::1"),
    ],
)
def test_bind_address_is_the_source(bind_host, server_host):
    assert source_address(bind_host, server_host) == bind_host


@pytest.mark.parametrize(
    ("bind_host", "server_host"),
    [
        (None, "10.0.0.1"),
        ("0.0.0.0", "10.0.0.1"),
        ("::", "fd00::1"),
        ("0:0:0:0:0:0:0:0", "fd00::1"),
        ("10.0.0.2", "fd00::1"),
        ("fd00::2", "10.0.0.1"),
        ("10.0.0.2", "::ffff:10.0.0.1"),
        ("127.0.0.2", "10.0.0.1"),
        ("::1", "fd00::1"),
        ("10.0.0.2", "server.example"),
    ],
)
def test_kernel_chooses_if_the_bind_address_does_not_suit(bind_host, server_host):
    assert source_address(bind_host, server_host) is None


@pytest.mark.parametrize(
    ("step", "number", "expected"),
    [
        ("bind", errno.EADDRNOTAVAIL, SourceUnavailable),
        ("connect", errno.ENETUNREACH, SourceUnavailable),
        ("connect", errno.ECONNREFUSED, DialRefused),
        ("connect", errno.EHOSTUNREACH, DialError),
    ],
)
def test_only_a_fault_of_the_source_address_is_reported_as_one(step, number, expected):
    assert type(source_failure("10.0.0.2:0->10.0.0.1:8300", OSError(number, ""), step=step)) is expected
