"""Health check definitions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self, TypedDict, Unpack

from pyconsul_agent.api.calls import check_names, omit_empty, to_name_list
from pyconsul_agent.api.durations import Duration, duration_text, to_seconds
from pyconsul_agent.api.endpoints.health import Status, validate_status
from pyconsul_agent.api.rows import Document, frozen

DEFAULT_INTERVAL = "10s"


class CheckOptions(TypedDict, total=False):
    """Keyword arguments accepted by every kind of check."""

    id: str
    name: str
    notes: str
    status: Status
    """The check's status until its first result. Defaults to critical."""
    deregister_after: Duration
    """Deregister the service after the check has been critical for this long. The minimum is one minute."""


class ProbeOptions(CheckOptions, total=False):
    """Keyword arguments for checks that the agent runs periodically."""

    interval: Duration
    """How often to run the check. Defaults to 10 seconds."""
    timeout: Duration
    success_before_passing: int
    failures_before_warning: int
    failures_before_critical: int


_FIELD_BY_OPTION = {
    "id": "CheckID",
    "name": "Name",
    "notes": "Notes",
    "status": "Status",
    "interval": "Interval",
    "timeout": "Timeout",
    "deregister_after": "DeregisterCriticalServiceAfter",
    "success_before_passing": "SuccessBeforePassing",
    "failures_before_warning": "FailuresBeforeWarning",
    "failures_before_critical": "FailuresBeforeCritical",
}
_DURATION_FIELDS = {"TTL", "Interval", "Timeout", "DeregisterCriticalServiceAfter"}


@dataclass(frozen=True, slots=True, repr=False)
class Check:
    """A health check definition.

    Use a class method such as `Check.http("http://localhost:8000/health", interval=5)`, or pass Consul's own field
    names as `Check({...})`.
    """

    definition: Document

    def __post_init__(self) -> None:
        texts = {name: duration_text(value) for name, value in self.definition.items() if name in _DURATION_FIELDS}
        object.__setattr__(self, "definition", frozen({**self.definition, **texts}))

    def __repr__(self) -> str:
        redacted_fields = {name: "..." if name == "Header" else value for name, value in self.definition.items()}
        return f"Check({redacted_fields})"

    @classmethod
    def ttl(cls, ttl: Duration, **options: Unpack[CheckOptions]) -> Self:
        """Create a check that becomes critical unless `agent.update_check` is called at least once every `ttl`."""
        if not to_seconds(ttl):
            raise ValueError(f"ttl must be a number of seconds above 0: {ttl!r}")
        return cls({"TTL": ttl, **_common_fields(options, CheckOptions.__optional_keys__)})

    @classmethod
    def alias(cls, service: str = "", *, node: str = "", **options: Unpack[CheckOptions]) -> Self:
        """Create a check that mirrors the health of another service (given by ID) or another node."""
        if not (service or node):
            raise ValueError("an alias check requires a service or a node")
        return cls(
            {
                **omit_empty(AliasService=service, AliasNode=node),
                **_common_fields(options, CheckOptions.__optional_keys__),
            }
        )

    @classmethod
    def http(
        cls,
        url: str,
        *,
        method: str = "",
        headers: Mapping[str, str] | None = None,
        body: str = "",
        verify: bool = True,
        server_name: str = "",
        follow_redirects: bool = True,
        expect_status: Sequence[int] = (),
        expect_body: str = "",
        expect_json: Mapping[str, str | float | bool | None] | None = None,
        **options: Unpack[ProbeOptions],
    ) -> Self:
        """Create an HTTP check. A 2xx response is passing, and 429 is a warning.

        `expect_status` overrides the status codes that pass. `expect_body` is a regular expression that must match
        somewhere in the body. `expect_json` maps paths in a JSON body to their required values. HashiCorp Consul agents
        reject these three options.
        """
        expect = omit_empty(Status=list(expect_status), Body=expect_body, JSON=dict(expect_json or {}))
        header = {name: [value] for name, value in (headers or {}).items()}
        return cls._periodic_check(
            options,
            HTTP=url,
            Method=method,
            Header=header,
            Body=body,
            TLSSkipVerify=not verify,
            TLSServerName=server_name,
            DisableRedirects=not follow_redirects,
            Expect=expect,
        )

    @classmethod
    def tcp(cls, address: str, **options: Unpack[ProbeOptions]) -> Self:
        """Create a check that passes while `host:port` accepts TCP connections."""
        return cls._periodic_check(options, TCP=address)

    @classmethod
    def udp(cls, address: str, **options: Unpack[ProbeOptions]) -> Self:
        """Create a check that passes unless a UDP datagram sent to `host:port` is refused."""
        return cls._periodic_check(options, UDP=address)

    @classmethod
    def grpc(
        cls,
        address: str,
        *,
        tls: bool = False,
        verify: bool = True,
        server_name: str = "",
        **options: Unpack[ProbeOptions],
    ) -> Self:
        """Create a check that uses the gRPC health checking protocol at `host:port` or `host:port/service`."""
        return cls._periodic_check(
            options, GRPC=address, GRPCUseTLS=tls, TLSSkipVerify=not verify, TLSServerName=server_name
        )

    @classmethod
    def h2ping(
        cls,
        address: str,
        *,
        tls: bool = True,
        verify: bool = True,
        server_name: str = "",
        **options: Unpack[ProbeOptions],
    ) -> Self:
        """Create a check that passes while `host:port` responds to an HTTP/2 ping."""
        check = cls._periodic_check(options, H2PING=address, TLSSkipVerify=not verify, TLSServerName=server_name)
        return check if tls else cls({**check.definition, "H2PingUseTLS": False})

    @classmethod
    def script(cls, arguments: Sequence[str], **options: Unpack[ProbeOptions]) -> Self:
        """Create a check that runs a program.

        Exit code 0 is passing, and 1 is a warning. The agent must have `enable_script_checks` set.
        """
        return cls._periodic_check(options, Args=to_name_list("arguments", arguments))

    @classmethod
    def docker(cls, container: str, arguments: Sequence[str], **options: Unpack[ProbeOptions]) -> Self:
        """Create a check that runs a program in a Docker container. Exit code 0 is passing, and 1 is a warning."""
        return cls._periodic_check(options, DockerContainerID=container, Args=to_name_list("arguments", arguments))

    @classmethod
    def os_service(cls, name: str, /, **options: Unpack[ProbeOptions]) -> Self:
        """Create a check that passes while a systemd unit or Windows service is running."""
        return cls._periodic_check(options, OSService=name)

    @classmethod
    def _periodic_check(cls, options: ProbeOptions, **fields: Any) -> Self:
        return cls(
            {
                **omit_empty(**fields),
                "Interval": DEFAULT_INTERVAL,
                **_common_fields(options, ProbeOptions.__optional_keys__),
            }
        )


def _common_fields(options: Mapping[str, Any], known_names: frozenset[str]) -> dict[str, Any]:
    check_names(options, known_names)
    if "status" in options:
        validate_status(options["status"])
    return {_FIELD_BY_OPTION[name]: value for name, value in options.items()}
