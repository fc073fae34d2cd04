"""Low-level session operations. `consul.lock` manages its own sessions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal, Unpack

from pyconsul_agent.api.calls import (
    Call,
    Options,
    ReadOptions,
    command,
    omit_empty,
    quote_name,
    read_call,
    to_name_list,
    write_call,
)
from pyconsul_agent.api.durations import Duration, duration_text
from pyconsul_agent.api.operations import Group, M, operation
from pyconsul_agent.api.rows import first_item_parser, list_parser, parse_id, parser_for

SESSION = "/v1/session"


@dataclass(frozen=True, slots=True)
class Session:
    """A session. A `ttl` of 0 means that it does not expire."""

    id: str
    name: str
    node: str
    behavior: str
    ttl: timedelta
    lock_delay: timedelta
    node_checks: tuple[str, ...]


class Sessions(Group[M]):
    """Operations on sessions. Available as `consul.sessions`."""

    @operation
    def create(
        self,
        name: str = "",
        *,
        ttl: Duration | None = None,
        behavior: Literal["release", "delete"] = "release",
        lock_delay: Duration = 15.0,
        node: str = "",
        node_checks: Sequence[str] = ("serfHealth",),
        service_checks: Sequence[str] = (),
        **options: Unpack[Options],
    ) -> Call[str]:
        """Create a session and return its ID.

        The session is invalidated when one of its checks becomes critical, or between one and two times `ttl` after its
        last renewal. Its keys are then released or deleted, according to `behavior`, and cannot be acquired for
        `lock_delay`.
        """
        body = {
            "Name": name,
            "Behavior": behavior,
            "LockDelay": duration_text(lock_delay),
            "NodeChecks": to_name_list("node_checks", node_checks),
            **omit_empty(
                Node=node, ServiceChecks=[{"ID": check} for check in to_name_list("service_checks", service_checks)]
            ),
            **({} if ttl is None else {"TTL": duration_text(ttl)}),
        }
        return write_call("PUT", f"{SESSION}/create", parse_id, options, body)

    @operation
    def renew(self, id: str, **options: Unpack[Options]) -> Call[Session]:
        """Reset a session's TTL. Raises NotFound if the session no longer exists."""
        return write_call(
            "PUT", f"{SESSION}/renew/{quote_name(id)}", lambda rows: parser_for(Session)(rows[0]), options
        )

    @operation
    def destroy(self, id: str, **options: Unpack[Options]) -> Call[None]:
        """Destroy a session. Does nothing if it no longer exists."""
        return command("PUT", f"{SESSION}/destroy/{quote_name(id)}", options)

    @operation
    def get(self, id: str, **options: Unpack[ReadOptions]) -> Call[Session | None]:
        """Return the session with the given ID, or None if it does not exist."""
        return read_call(f"{SESSION}/info/{quote_name(id)}", first_item_parser(Session), options)

    @operation
    def all(self, *, node: str | None = None, **options: Unpack[ReadOptions]) -> Call[list[Session]]:
        """List the sessions in the datacenter, optionally filtered by node."""
        return read_call(
            f"{SESSION}/list" if node is None else f"{SESSION}/node/{quote_name(node)}", list_parser(Session), options
        )
