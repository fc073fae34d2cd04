"""The service mesh: intentions, config entries and the certificate authority."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, Unpack, cast

from pyconsul_agent.api.calls import (
    MISSING,
    Call,
    Options,
    ReadOptions,
    command,
    omit_empty,
    quote_name,
    read_call,
    validate_index,
    validate_unsigned,
    write_call,
)
from pyconsul_agent.api.endpoints.changes import ConfigVersion, config_versions
from pyconsul_agent.api.errors import NotFound
from pyconsul_agent.api.operations import Group, M, operation, procedure
from pyconsul_agent.api.rows import (
    Document,
    json_key,
    list_parser,
    optional_parser,
    parse_document,
    parse_documents,
    parser_for,
)

INTENTIONS = "/v1/connect/intentions"
CONFIG = "/v1/config"
VERSIONS_MAX = 10_000
"""The maximum number of config entry versions that a rollback searches."""
CA_PATH = "/v1/connect/ca"


@dataclass(frozen=True, slots=True)
class Intention:
    """A rule that controls whether `source` may connect to `destination`.

    Either name may be "*". `action` is empty if the intention has `permissions`.
    """

    source: str = field(metadata=json_key("SourceName"))
    destination: str = field(metadata=json_key("DestinationName"))
    action: str
    permissions: tuple[Document, ...]
    description: str
    precedence: int
    meta: Mapping[str, str]
    id: str
    """The intention's ID. Only intentions created with the legacy API from before Consul 1.9 have one."""


@dataclass(frozen=True, slots=True)
class Root:
    """A root certificate of the mesh, as PEM."""

    id: str
    name: str
    active: bool
    certificate: str = field(metadata=json_key("RootCert"), repr=False)


@dataclass(frozen=True, slots=True)
class Leaf:
    """A service's certificate and private key, as PEM. `consul.tls` keeps them renewed."""

    service: str
    uri: str = field(metadata=json_key("ServiceURI"))
    valid_before: datetime
    certificate: str = field(metadata=json_key("CertPEM"), repr=False)
    private_key_pem: str = field(repr=False)


class Intentions(Group[M]):
    """Operations on intentions. Available as `consul.intentions`. `put` and `delete` require Consul 1.9 or later."""

    @operation
    def put(
        self,
        source: str,
        destination: str,
        action: Literal["allow", "deny"] | None = None,
        *,
        permissions: Sequence[Document] = (),
        description: str = "",
        **options: Unpack[Options],
    ) -> Call[None]:
        """Create or replace the intention between two services.

        Pass either an `action`, or `permissions` that use Consul's field names.
        """
        body = omit_empty(SourceType="consul", Action=action, Permissions=list(permissions), Description=description)
        return command("PUT", f"{INTENTIONS}/exact", options, body, {"source": source, "destination": destination})

    @operation
    def delete(self, source: str, destination: str, **options: Unpack[Options]) -> Call[None]:
        """Delete the intention between two services. Does nothing if it does not exist."""
        return command("DELETE", f"{INTENTIONS}/exact", options, query={"source": source, "destination": destination})

    @operation
    def get(self, source: str, destination: str, **options: Unpack[ReadOptions]) -> Call[Intention | None]:
        """Return the intention with exactly this source and destination, or None if it does not exist."""
        query = {"source": source, "destination": destination}
        call = read_call(f"{INTENTIONS}/exact", optional_parser(Intention), options, query, accepted_statuses=MISSING)
        call.is_blocking = False
        return call

    @operation
    def all(self, **options: Unpack[ReadOptions]) -> Call[list[Intention]]:
        """List all intentions, highest precedence first."""
        return read_call(INTENTIONS, list_parser(Intention), options, filters=True)

    @operation
    def matching(
        self, service: str, *, by: Literal["source", "destination"] = "destination", **options: Unpack[ReadOptions]
    ) -> Call[list[Intention]]:
        """List the intentions that apply to a service, in evaluation order."""
        query = {"by": by, "name": service}
        return read_call(
            f"{INTENTIONS}/match", lambda response: list_parser(Intention)(response.get(service)), options, query
        )

    @operation
    def allows(self, source: str, destination: str, **options: Unpack[ReadOptions]) -> Call[bool]:
        """Return whether `source` may connect to `destination`."""
        query = {"source": source, "destination": destination}
        return read_call(
            f"{INTENTIONS}/check", lambda response: parser_for(bool)(response.get("Allowed")), options, query
        )


def _without_legacy_fields(entry: Document) -> Document:
    """Return the entry without the fields added by the legacy intentions API, which config entry writes may not set."""
    if entry["Kind"] != "service-intentions":
        return entry
    sources = [{name: value for name, value in source.items() if "Legacy" not in name} for source in entry["Sources"]]
    return {**entry, "Sources": sources}


class ConfigEntries(Group[M]):
    """Operations on config entries. Available as `consul.config`.

    An entry is a mapping in the format that `consul config write` accepts: `{"Kind": ..., "Name": ...}`.
    """

    @operation
    def put(self, entry: Document, *, cas: int | None = None, **options: Unpack[Options]) -> Call[bool]:
        """Create or replace a config entry, and return whether it was written.

        With `cas`, the write succeeds only if the entry's `ModifyIndex` still equals `cas`. Use `cas=0` to write only
        if the entry does not exist.
        """
        return write_call("PUT", CONFIG, parser_for(bool), options, entry, {"cas": validate_index(cas)})

    @operation
    def get(self, kind: str, name: str, **options: Unpack[ReadOptions]) -> Call[Document | None]:
        """Return the config entry with the given kind and name, or None if it does not exist."""
        return read_call(
            f"{CONFIG}/{quote_name(kind)}/{quote_name(name)}", _parse_config_entry, options, accepted_statuses=MISSING
        )

    @operation
    def all(self, kind: str, **options: Unpack[ReadOptions]) -> Call[list[Document]]:
        """List the config entries of the given kind."""
        return read_call(f"{CONFIG}/{quote_name(kind)}", parse_documents, options)

    @operation
    def delete(self, kind: str, name: str, **options: Unpack[Options]) -> Call[None]:
        """Remove an entry; it is not an error if it does not exist."""
        return command("DELETE", f"{CONFIG}/{quote_name(kind)}/{quote_name(name)}", options)

    @procedure
    async def history(
        self, kind: str, name: str, *, limit: int = 100, **options: Unpack[ReadOptions]
    ) -> list[ConfigVersion]:
        """Return the last `limit` versions of a config entry from the change journal, oldest first."""
        return await config_versions(self._caller, kind, name, validate_unsigned("limit", limit), options)

    @procedure
    async def rollback(self, kind: str, name: str, index: int, **options: Unpack[Options]) -> bool:
        """Restore a config entry to the version at `index`.

        Returns False if the entry is modified concurrently. Raises NotFound if the journal does not have that version.
        """
        read_options = cast("ReadOptions", options)
        path = f"{CONFIG}/{quote_name(kind)}/{quote_name(name)}"
        current_entry = await self._caller.perform(
            read_call(path, _parse_config_entry, read_options, accepted_statuses=MISSING)
        )
        cas_query = {"cas": 0 if current_entry is None else current_entry["ModifyIndex"]}
        entry_versions = await config_versions(self._caller, kind, name, VERSIONS_MAX, read_options)
        version = next((version for version in entry_versions if version.index == index), None)
        if version is None or (version.entry is None and not version.deleted):
            raise NotFound(f"the journal does not have version {index} of {kind}/{name}")
        if version.entry is not None:
            return await self._caller.perform(
                write_call("PUT", CONFIG, parser_for(bool), options, _without_legacy_fields(version.entry), cas_query)
            )
        return current_entry is None or await self._caller.perform(
            write_call("DELETE", path, parser_for(bool), options, None, cas_query)
        )

    @operation
    def discovery_chain(self, service: str, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Return the compiled routers, splitters and resolvers of a service."""
        return read_call(
            f"/v1/discovery-chain/{quote_name(service)}", lambda response: parse_document(response["Chain"]), options
        )


class CA(Group[M]):
    """Operations on the service mesh's certificate authority. Available as `consul.ca`."""

    @operation
    def roots(self, **options: Unpack[ReadOptions]) -> Call[list[Root]]:
        """List the trusted root certificates."""
        return read_call(f"{CA_PATH}/roots", lambda response: list_parser(Root)(response.get("Roots")), options)

    @operation
    def leaf(self, service: str, **options: Unpack[ReadOptions]) -> Call[Leaf]:
        """Return a certificate for a service."""
        return read_call(f"/v1/agent/connect/ca/leaf/{quote_name(service)}", parser_for(Leaf), options)

    @operation
    def configuration(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Return the CA's provider and settings."""
        call = read_call(f"{CA_PATH}/configuration", parse_document, options)
        call.is_blocking = False
        return call

    @operation
    def configure(self, configuration: Document, **options: Unpack[Options]) -> Call[None]:
        """Replace the CA's configuration. A new key or provider rotates the root."""
        return command("PUT", f"{CA_PATH}/configuration", options, configuration)


def _parse_config_entry(value: Any) -> Document | None:
    return None if value is None else parse_document(value)
