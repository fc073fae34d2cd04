"""The exception that ends a command with an error message, and helpers that raise it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from pyconsul_agent.env.platforms import IS_UNIX
from pyconsul_agent.errors import format_os_error

NO_AGENT_ADVICE = (
    "No agent is reachable at that address. To use a running agent, pass -http-addr or set CONSUL_HTTP_ADDR.\n"
    "To start one for development, run `pyconsul agent -dev`."
) + (" For an installed one, see `systemctl status pyconsul`." if IS_UNIX else "")
NO_AGENT_IN_CONTAINER_ADVICE = (
    "No agent is reachable at that address. Run the command in the agent's container with `docker exec`, or pass "
    "-http-addr or set CONSUL_HTTP_ADDR.\nIf this is the agent's container, see `docker logs` for why it is not ready."
)
NO_LEADER_ADVICE = "Run `troubleshoot` to see why there is no leader, and try again when there is one."
NOT_AN_AGENT = "the response is not from a Consul agent: check the port in -http-addr or CONSUL_HTTP_ADDR"


class LastRequestState:
    """Records why a command's latest request failed, so that advice can follow the command's error message."""

    has_failed = False
    """Whether the request could not connect to the agent."""
    lacks_leader = False
    lacks_token = False

    def reset(self) -> None:
        """Forget the failure, because a new request starts or the command has given its own advice."""
        self.has_failed = self.lacks_leader = self.lacks_token = False


class Failure(Exception):
    """Raised to abort a command with an error message and exit code 1."""


@contextmanager
def fail_on_error(text: str, *kinds: type[Exception]) -> Iterator[None]:
    """Convert errors of these types into a Failure, with `text` before the error's message."""
    try:
        yield
    except kinds as error:
        if isinstance(error, OSError) and error.filename and not error.filename2:
            raise Failure(f"{text}: {format_os_error(error)}") from None
        raise Failure(f"{text}: {str(error).removeprefix('Error: ')}") from None  # a Failure may have that prefix


@contextmanager
def fail_on_os_error(text: str = "") -> Iterator[None]:
    """Convert an OSError into a Failure, with `text` before Go's message about the file."""
    try:
        yield
    except OSError as error:
        raise Failure(f"{text}{format_os_error(error, 'open')}") from None


def check_max_arguments(arguments: Sequence[str], count: int, prefix: str = "") -> None:
    """Raise Failure if there are more than `count` arguments."""
    if len(arguments) > count:
        raise Failure(f"{prefix}Too many arguments (expected {count}, got {len(arguments)})")
