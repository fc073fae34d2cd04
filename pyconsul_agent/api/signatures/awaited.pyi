# Made by scripts/reference; do not edit.
# fmt: off
# ruff: noqa: D204, D209, E501, I001, UP043
"""The operations of the client in their awaited form, for editors."""

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from pyconsul_agent.api.acl import ACL, Grants
from pyconsul_agent.api.acl_rows import AuthMethod, BindingRule, Policy, Role, Token
from pyconsul_agent.api.agent import LocalAgent, LocalHealth, Member
from pyconsul_agent.api.calls import Options, ReadOptions
from pyconsul_agent.api.catalog import Catalog, CatalogService, NodeServices
from pyconsul_agent.api.changes import Change, ChangeOptions, Changes, ConfigVersion, Rollback, Version
from pyconsul_agent.api.checks import Check
from pyconsul_agent.api.client import Calls
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.events import Event, Events
from pyconsul_agent.api.health import Health, HealthCheck, Instance, Node, ServiceInfo, Status
from pyconsul_agent.api.kv import KV
from pyconsul_agent.api.kv_calls import Entry, Expiry
from pyconsul_agent.api.mesh import CA, ConfigEntries, Intention, Intentions, Leaf, Root
from pyconsul_agent.api.operations import Awaited
from pyconsul_agent.api.operator import Keyring, Operator, RaftServer, Snapshots
from pyconsul_agent.api.peerings import Peering, Peerings
from pyconsul_agent.api.queries import PreparedQuery, Queries, QueryOptions, QueryResult
from pyconsul_agent.api.rows import Document
from pyconsul_agent.api.sessions import Session, Sessions
from pyconsul_agent.api.txn import Txn, TxnResult
from typing import Literal, Unpack

class AwaitedKV(KV[Awaited]):
    """`consul.kv`: the key-value store."""
    async def get(self, key: str, **options: Unpack[ReadOptions]) -> str | None:
        """Return the value of `key` as text, or None if it does not exist. For binary values, see `entry`."""
    async def entry(self, key: str, **options: Unpack[ReadOptions]) -> Entry | None:
        """Return `key` with its index, flags and session."""
    async def entries(self, prefix: str='', *, limit: int | None=None, after: str='', **options: Unpack[ReadOptions]) -> list[Entry]:
        """List the keys that begin with `prefix`, in order; for a page, at most `limit` of those after `after`."""
    async def keys(self, prefix: str='', *, separator: str='', limit: int | None=None, after: str='', **options: Unpack[ReadOptions]) -> list[str]:
        """List the key names that begin with `prefix`; with a `separator`, only up to its next occurrence."""
    async def history(self, key: str, *, limit: int=100, **options: Unpack[ReadOptions]) -> list[Version]:
        """Return the last `limit` versions of `key`, oldest first. `kv keep` sets which earlier values are kept."""
    async def rollback(self, key: str, index: int, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Restore `key` to version `index`, as a new version. Raises NotFound if that is not kept.

        False if the key is modified concurrently, or with `cas` if its index is not that one (0: if it exists).
        Raises LockConflict for a key that a session holds."""
    async def rollback_tree(self, prefix: str, index: int, *, dry_run: bool=False, cas: int | None=None, history: str='', **options: Unpack[Options]) -> Rollback:
        """Atomically restore the keys under `prefix` to their state at `index`; held locks are skipped.

        `cas` is the `index` of a dry run's plan. The result is false, with a `reason`, if it is refused. Raises
        ChangesGone."""
    async def forget(self, key: str, *, recurse: bool=False, **options: Unpack[Options]) -> list[str]:
        """Erase the values of `key`, or with `recurse` of all keys with this prefix, from all journals.

        Returns the names of the servers that have not confirmed it."""
    async def put(self, key: str, value: str | bytes, *, cas: int | None=None, flags: int=0, expire_after: Duration | None=None, **options: Unpack[Options]) -> bool:
        """Set `key`. With `cas` only if its index is still that one (0: if there is none yet); False if it is not.

        With `expire_after`, the key is deleted after that time; without it, the key becomes permanent. If the agent or
        a server cannot expire keys, nothing is written and APIError is raised."""
    async def expiry(self, key: str, **options: Unpack[ReadOptions]) -> Expiry | None:
        """Return when `key` expires, or None if it is permanent or does not exist."""
    async def acquire(self, key: str, session: str, value: str | bytes=b'', *, flags: int=0, **options: Unpack[Options]) -> bool:
        """Set `key` and lock it for a session; False if another session holds it. Prefer `consul.lock`."""
    async def release(self, key: str, session: str, value: str | bytes=b'', *, flags: int=0, **options: Unpack[Options]) -> bool:
        """Set `key` and unlock it; False if the session does not hold it."""
    async def delete(self, key: str, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Remove `key`; it is not an error if it does not exist. `cas` is as in `put`."""
    async def clear(self, prefix: str='', **options: Unpack[Options]) -> None:
        """Remove every key that begins with `prefix`."""
    def watch(self, key: str, **options: Unpack[ReadOptions]) -> AsyncGenerator[Entry | None, None]:
        """Yield `key` now and on each change, or None while it does not exist. Waits out restarts of Consul."""
    def watch_entries(self, prefix: str='', **options: Unpack[ReadOptions]) -> AsyncGenerator[list[Entry], None]:
        """Yield all keys that begin with `prefix`, now and on each change."""

class AwaitedHealth(Health[Awaited]):
    """`consul.health`: instances and checks."""
    async def instances(self, service: str, *, tag: str | Sequence[str]='', passing: bool=True, near: str='', node_meta: Mapping[str, str] | None=None, via: Literal['service', 'connect', 'ingress']='service', **options: Unpack[ReadOptions]) -> list[Instance]:
        """List the instances that have every `tag`, the closest to the node `near` ("_agent": this one) first.

        `via="connect"` gives the ports that speak mutual TLS for the service, `via="ingress"` its ingress gateways."""
    async def service_checks(self, service: str, **options: Unpack[ReadOptions]) -> list[HealthCheck]:
        """List the checks of every instance of a service."""
    async def node_checks(self, node: str, **options: Unpack[ReadOptions]) -> list[HealthCheck]:
        """List the checks of a node and of its services."""
    async def checks(self, status: Status | None=None, **options: Unpack[ReadOptions]) -> list[HealthCheck]:
        """List all checks in the datacenter, or those with a status."""

class AwaitedLocalAgent(LocalAgent[Awaited]):
    """`consul.agent`. What is registered here reaches the catalog a moment later."""
    async def register(self, name: str, *, port: int=0, address: str='', id: str='', tags: Sequence[str]=(), meta: Mapping[str, str] | None=None, checks: Sequence[Check]=(), extra: Document | None=None, **options: Unpack[Options]) -> None:
        """Register a service until `deregister`, replacing any with the same `id` (by default the name).

        `extra` has additional fields, with Consul's names: `Weights`, `Connect`, `Kind`, `Proxy`, `TaggedAddresses`."""
    async def deregister(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a service with its checks; it is not an error if it does not exist."""
    async def services(self, **options: Unpack[ReadOptions]) -> Mapping[str, ServiceInfo]:
        """Return the agent's services by ID."""
    async def service(self, id: str, **options: Unpack[ReadOptions]) -> ServiceInfo | None:
        """Return one local service."""
    async def health(self, id: str, **options: Unpack[ReadOptions]) -> LocalHealth | None:
        """Return the health of one local service. This works without servers."""
    async def health_by_name(self, name: str, **options: Unpack[ReadOptions]) -> list[LocalHealth]:
        """Return the health of all local instances of a service."""
    async def register_check(self, name: str, check: Check, *, service_id: str='', **options: Unpack[Options]) -> None:
        """Add a check to a service, or without one to the node. Its ID is by default the name."""
    async def deregister_check(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a check; it is not an error if it does not exist."""
    async def update_check(self, id: str, status: Status, output: str='', **options: Unpack[Options]) -> None:
        """Set the status of a TTL check, and reset its TTL."""
    async def checks(self, **options: Unpack[ReadOptions]) -> Mapping[str, HealthCheck]:
        """Return the agent's checks by ID."""
    async def maintenance(self, enable: bool, *, service_id: str | None=None, reason: str='', **options: Unpack[Options]) -> None:
        """Take a service, or without one the whole node, out of discovery, or put it back."""
    async def info(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the agent's configuration and statistics: `info["Config"]["NodeName"]`."""
    async def host(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the memory, processors and disk of the agent's host."""
    async def version(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the agent's version and build."""
    async def metrics(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the agent's metrics for the last complete interval."""
    async def members(self, *, wan: bool=False, **options: Unpack[ReadOptions]) -> list[Member]:
        """List the members of the agent's LAN or WAN pool."""
    async def join(self, address: str, *, wan: bool=False, **options: Unpack[Options]) -> None:
        """Join the cluster of another agent."""
    async def leave(self, **options: Unpack[Options]) -> None:
        """Make the agent leave its cluster and stop."""
    async def force_leave(self, node: str, *, prune: bool=False, **options: Unpack[Options]) -> None:
        """Mark a failed member as left; with `prune`, forget it."""
    async def reload(self, **options: Unpack[Options]) -> None:
        """Reload the agent's configuration."""
    async def set_token(self, kind: Literal['default', 'agent', 'agent_recovery', 'replication', 'config_file_service_registration'], secret: str, **options: Unpack[Options]) -> None:
        """Set one of the agent's own tokens."""

class AwaitedCatalog(Catalog[Awaited]):
    """`consul.catalog`."""
    async def datacenters(self, **options: Unpack[ReadOptions]) -> list[str]:
        """List the known datacenters, nearest first."""
    async def nodes(self, *, near: str='', node_meta: Mapping[str, str] | None=None, **options: Unpack[ReadOptions]) -> list[Node]:
        """List all nodes."""
    async def node(self, name: str, **options: Unpack[ReadOptions]) -> NodeServices | None:
        """Return a node with its services; a `filter` applies to the services."""
    async def services(self, *, node_meta: Mapping[str, str] | None=None, **options: Unpack[ReadOptions]) -> Mapping[str, tuple[str, ...]]:
        """Return the names of all services, each with the tags that its instances have."""
    async def service(self, name: str, *, tag: str | Sequence[str]='', near: str='', node_meta: Mapping[str, str] | None=None, connect: bool=False, **options: Unpack[ReadOptions]) -> list[CatalogService]:
        """List the instances of a service, healthy or not; with `connect` those that speak mutual TLS for it."""
    async def gateway_services(self, gateway: str, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the services that an ingress or terminating gateway serves."""
    async def register(self, node: str, address: str, *, service: str='', service_id: str='', port: int=0, tags: Sequence[str]=(), meta: Mapping[str, str] | None=None, node_meta: Mapping[str, str] | None=None, status: Status | None=None, checks: Sequence[Check]=(), extra: Document | None=None, **options: Unpack[Options]) -> None:
        """Write a node that has no agent, such as a hosted database, and a service on it.

        `status` adds a static check that no agent runs. `checks` over the network mark the node as external, so that
        agents with `external_checks` run them. `extra` has additional request fields, with Consul's names."""
    async def deregister(self, node: str, *, service_id: str | None=None, check_id: str | None=None, **options: Unpack[Options]) -> None:
        """Remove a service, a check, or, if neither is given, the node with all its services and checks."""

class AwaitedSessions(Sessions[Awaited]):
    """`consul.sessions`."""
    async def create(self, name: str='', *, ttl: Duration | None=None, behavior: Literal['release', 'delete']='release', lock_delay: Duration=15.0, node: str='', node_checks: Sequence[str]=('serfHealth',), service_checks: Sequence[str]=(), **options: Unpack[Options]) -> str:
        """Create a session and return its ID. It ends when a check is critical, or between one and two `ttl` after
        `renew`.

        Its keys are then released or deleted, and cannot be acquired for `lock_delay`."""
    async def renew(self, id: str, **options: Unpack[Options]) -> Session:
        """Reset a session's TTL. Raises NotFound if the session has ended."""
    async def destroy(self, id: str, **options: Unpack[Options]) -> None:
        """Destroy a session; it is not an error if it has already ended."""
    async def get(self, id: str, **options: Unpack[ReadOptions]) -> Session | None:
        """Return one session."""
    async def all(self, *, node: str | None=None, **options: Unpack[ReadOptions]) -> list[Session]:
        """List the sessions of the datacenter, or of one node."""

class AwaitedEvents(Events[Awaited]):
    """`consul.events`."""
    async def fire(self, name: str, payload: str | bytes=b'', *, node: str='', service: str='', tag: str='', **options: Unpack[Options]) -> Event:
        """Send an event to the agents whose node, services and tags match these regular expressions."""
    async def recent(self, name: str='', **options: Unpack[ReadOptions]) -> list[Event]:
        """List the last 256 events that this agent has received, oldest first, optionally only those with `name`."""

class AwaitedQueries(Queries[Awaited]):
    """`consul.queries`."""
    async def create(self, name: str, service: str, **options: Unpack[QueryOptions]) -> str:
        """Create a query and return its ID. DNS serves it as `<name>.query.consul`."""
    async def update(self, id: str, name: str, service: str, **options: Unpack[QueryOptions]) -> None:
        """Replace a query."""
    async def delete(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a query."""
    async def get(self, id: str, **options: Unpack[ReadOptions]) -> PreparedQuery | None:
        """Return one query."""
    async def all(self, **options: Unpack[ReadOptions]) -> list[PreparedQuery]:
        """List all queries."""
    async def execute(self, query: str, *, near: str='', limit: int=0, **options: Unpack[ReadOptions]) -> QueryResult:
        """Run a query by its ID or name. Instances come in random order unless `near` is set. Raises NotFound."""
    async def explain(self, query: str, **options: Unpack[ReadOptions]) -> PreparedQuery:
        """Return the query that a name resolves to, with its template filled in. Raises NotFound."""

class AwaitedACL(ACL[Awaited]):
    """`consul.acl`."""
    async def bootstrap(self, secret: str='', **options: Unpack[Options]) -> Token:
        """Create the first management token. This works only once."""
    async def login(self, method: str, bearer_token: str, *, meta: Mapping[str, str] | None=None, **options: Unpack[Options]) -> Token:
        """Exchange a credential that an auth method accepts, such as a JWT, for a token."""
    async def logout(self, **options: Unpack[Options]) -> None:
        """Delete this client's token, which `login` returned."""
    async def replication(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the status of ACL replication from the primary datacenter."""
    async def create_token(self, *, roles: Sequence[str]=(), local: bool=False, ttl: Duration | None=None, **options: Unpack[Grants]) -> Token:
        """Create a token that expires after `ttl`. A `local` token is valid in its datacenter only."""
    async def replace_token(self, accessor: str, *, roles: Sequence[str]=(), local: bool=False, **options: Unpack[Grants]) -> Token:
        """Replace a token's permissions. Its secret and expiry are kept, and `local` must not change."""
    async def clone_token(self, accessor: str, *, description: str='', **options: Unpack[Options]) -> Token:
        """Create a token with the same permissions as this one."""
    async def delete_token(self, accessor: str, **options: Unpack[Options]) -> None:
        """Remove a token."""
    async def token(self, accessor: str, **options: Unpack[ReadOptions]) -> Token | None:
        """Return one token."""
    async def own_token(self, **options: Unpack[ReadOptions]) -> Token:
        """Return this client's token."""
    async def tokens(self, *, policy_id: str='', role_id: str='', auth_method: str='', **options: Unpack[ReadOptions]) -> list[Token]:
        """List all tokens, or those of a policy, a role or an auth method."""
    async def create_policy(self, name: str, rules: str, *, description: str='', datacenters: Sequence[str]=(), **options: Unpack[Options]) -> Policy:
        """Create a policy; `rules` are HCL or JSON."""
    async def replace_policy(self, id: str, name: str, rules: str, *, description: str='', datacenters: Sequence[str]=(), **options: Unpack[Options]) -> Policy:
        """Replace a policy."""
    async def delete_policy(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a policy."""
    async def policy(self, name_or_id: str, **options: Unpack[ReadOptions]) -> Policy | None:
        """Return one policy."""
    async def policies(self, **options: Unpack[ReadOptions]) -> list[Policy]:
        """List all policies, without their rules."""
    async def templates(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the templated policies by name."""
    async def preview_template(self, template: str, name: str='', **options: Unpack[Options]) -> Policy:
        """Return the policy that a template generates for a name."""
    async def create_role(self, name: str, **options: Unpack[Grants]) -> Role:
        """Create a role."""
    async def replace_role(self, id: str, name: str, **options: Unpack[Grants]) -> Role:
        """Replace a role."""
    async def delete_role(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a role."""
    async def role(self, name_or_id: str, **options: Unpack[ReadOptions]) -> Role | None:
        """Return one role."""
    async def roles(self, **options: Unpack[ReadOptions]) -> list[Role]:
        """List all roles."""
    async def create_auth_method(self, name: str, type: str, config: Document, *, description: str='', max_token_ttl: Duration=0, extra: Document | None=None, **options: Unpack[Options]) -> AuthMethod:
        """Create an auth method of a type such as "jwt" or "kubernetes". `config` and `extra` use Consul's names."""
    async def replace_auth_method(self, name: str, type: str, config: Document, *, description: str='', max_token_ttl: Duration=0, extra: Document | None=None, **options: Unpack[Options]) -> AuthMethod:
        """Replace an auth method."""
    async def delete_auth_method(self, name: str, **options: Unpack[Options]) -> None:
        """Remove an auth method with its binding rules and tokens."""
    async def auth_method(self, name: str, **options: Unpack[ReadOptions]) -> AuthMethod | None:
        """Return one auth method."""
    async def auth_methods(self, **options: Unpack[ReadOptions]) -> list[AuthMethod]:
        """List all auth methods, without their configuration."""
    async def create_binding_rule(self, method: str, bind_type: Literal['service', 'node', 'role', 'policy'], bind_name: str, *, selector: str='', description: str='', **options: Unpack[Options]) -> BindingRule:
        """Create a binding rule: logins by `method` that match `selector` get this identity, role or policy."""
    async def replace_binding_rule(self, id: str, method: str, bind_type: Literal['service', 'node', 'role', 'policy'], bind_name: str, *, selector: str='', description: str='', **options: Unpack[Options]) -> BindingRule:
        """Replace a binding rule."""
    async def delete_binding_rule(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a binding rule."""
    async def binding_rule(self, id: str, **options: Unpack[ReadOptions]) -> BindingRule | None:
        """Return one binding rule."""
    async def binding_rules(self, method: str='', **options: Unpack[ReadOptions]) -> list[BindingRule]:
        """List all binding rules, or those of an auth method."""

class AwaitedIntentions(Intentions[Awaited]):
    """`consul.intentions`. `put` and `delete` need Consul 1.9."""
    async def put(self, source: str, destination: str, action: Literal['allow', 'deny'] | None=None, *, permissions: Sequence[Document]=(), description: str='', **options: Unpack[Options]) -> None:
        """Create or replace the intention between two services: an `action`, or `permissions` by Consul's names."""
    async def delete(self, source: str, destination: str, **options: Unpack[Options]) -> None:
        """Remove it; it is not an error if it does not exist."""
    async def get(self, source: str, destination: str, **options: Unpack[ReadOptions]) -> Intention | None:
        """Return the intention between exactly these names."""
    async def all(self, **options: Unpack[ReadOptions]) -> list[Intention]:
        """List all intentions, highest precedence first."""
    async def matching(self, service: str, *, by: Literal['source', 'destination']='destination', **options: Unpack[ReadOptions]) -> list[Intention]:
        """List the intentions that apply to a service, in evaluation order."""
    async def allows(self, source: str, destination: str, **options: Unpack[ReadOptions]) -> bool:
        """Return whether `source` may connect to `destination`."""

class AwaitedConfigEntries(ConfigEntries[Awaited]):
    """`consul.config`. An entry is a document as `consul config write` takes it: `{"Kind": ..., "Name": ...}`."""
    async def put(self, entry: Document, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Store an entry. With `cas` only if that is still its `ModifyIndex` (0: if it is new); False if it is not."""
    async def get(self, kind: str, name: str, **options: Unpack[ReadOptions]) -> Document | None:
        """Return one entry."""
    async def all(self, kind: str, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the entries of a kind."""
    async def delete(self, kind: str, name: str, **options: Unpack[Options]) -> None:
        """Remove an entry; it is not an error if it does not exist."""
    async def history(self, kind: str, name: str, *, limit: int=100, **options: Unpack[ReadOptions]) -> list[ConfigVersion]:
        """Return the last `limit` versions that the journal has of an entry, oldest first."""
    async def rollback(self, kind: str, name: str, index: int, **options: Unpack[Options]) -> bool:
        """Restore an entry to version `index`; False if it is modified concurrently. Raises NotFound."""
    async def discovery_chain(self, service: str, **options: Unpack[ReadOptions]) -> Document:
        """Return the compiled routers, splitters and resolvers of a service."""

class AwaitedCA(CA[Awaited]):
    """`consul.ca`: the certificate authority of the mesh."""
    async def roots(self, **options: Unpack[ReadOptions]) -> list[Root]:
        """List the trusted roots."""
    async def leaf(self, service: str, **options: Unpack[ReadOptions]) -> Leaf:
        """Return a certificate for a service."""
    async def configuration(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the CA's provider and settings."""
    async def configure(self, configuration: Document, **options: Unpack[Options]) -> None:
        """Replace the CA's configuration. A new key or provider rotates the root."""

class AwaitedOperator(Operator[Awaited]):
    """`consul.operator`."""
    async def leader(self, **options: Unpack[ReadOptions]) -> str | None:
        """Return the leader's Raft address, or None if there is no leader."""
    async def peers(self, **options: Unpack[ReadOptions]) -> list[str]:
        """List the Raft addresses of the servers."""
    async def servers(self, **options: Unpack[ReadOptions]) -> list[RaftServer]:
        """List the servers in the Raft configuration."""
    async def remove_server(self, *, id: str='', address: str='', **options: Unpack[Options]) -> None:
        """Remove a dead server from the Raft configuration, by either ID or address."""
    async def transfer_leadership(self, id: str='', **options: Unpack[Options]) -> None:
        """Transfer leadership to the server with this ID, or by default to any other voter."""
    async def autopilot(self, **options: Unpack[ReadOptions]) -> Document:
        """Return autopilot's configuration."""
    async def set_autopilot(self, configuration: Document, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Replace autopilot's configuration. With `cas` only if that is still its `ModifyIndex`; False if it is not."""
    async def health(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the servers' health: `Healthy`, `FailureTolerance`, `Servers`."""
    async def state(self, **options: Unpack[ReadOptions]) -> Document:
        """Return autopilot's full view of the servers."""
    async def usage(self, **options: Unpack[ReadOptions]) -> Document:
        """Count the nodes, services and instances, by datacenter."""
    async def keyrings(self, **options: Unpack[ReadOptions]) -> list[Keyring]:
        """List the gossip keys of every pool."""
    async def install_key(self, key: str, **options: Unpack[Options]) -> None:
        """Install a gossip key on every member."""
    async def use_key(self, key: str, **options: Unpack[Options]) -> None:
        """Make an installed gossip key the primary key."""
    async def remove_key(self, key: str, **options: Unpack[Options]) -> None:
        """Remove a gossip key that is not the primary key from every member."""
    async def coordinates(self, node: str | None=None, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the network coordinates of every node, or of one."""
    async def wan_coordinates(self, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the WAN coordinates of the servers in each datacenter."""

class AwaitedSnapshots(Snapshots[Awaited]):
    """`consul.snapshots`. An archive is held in memory; `consul snapshot` streams those of any size."""
    async def save(self, **options: Unpack[ReadOptions]) -> bytes:
        """Return an archive of the servers' whole state."""
    async def restore(self, archive: bytes, **options: Unpack[Options]) -> None:
        """Replace the whole state with that of an archive."""

class AwaitedPeerings(Peerings[Awaited]):
    """`consul.peerings`. Each `name` is this cluster's name for the other one."""
    async def generate_token(self, name: str, *, external_addresses: Sequence[str]=(), meta: Mapping[str, str] | None=None, **options: Unpack[Options]) -> str:
        """Return a secret with which another cluster can peer with this one, once.

        `external_addresses` are the `host:port` at which it reaches these servers, if they are behind NAT."""
    async def establish(self, name: str, peering_token: str, *, meta: Mapping[str, str] | None=None, **options: Unpack[Options]) -> None:
        """Peer with the cluster that has generated `peering_token`."""
    async def get(self, name: str, **options: Unpack[ReadOptions]) -> Peering | None:
        """Return one peering, or None."""
    async def all(self, **options: Unpack[ReadOptions]) -> list[Peering]:
        """Return every peering."""
    async def delete(self, name: str, **options: Unpack[Options]) -> None:
        """Delete a peering. Both clusters then remove what they have imported through it."""

class AwaitedCalls(Calls[Awaited]):
    """The groups of calls, and the few calls that most programs need."""
    kv: AwaitedKV
    health: AwaitedHealth
    agent: AwaitedLocalAgent
    catalog: AwaitedCatalog
    sessions: AwaitedSessions
    events: AwaitedEvents
    queries: AwaitedQueries
    acl: AwaitedACL
    intentions: AwaitedIntentions
    config: AwaitedConfigEntries
    ca: AwaitedCA
    operator: AwaitedOperator
    snapshots: AwaitedSnapshots
    peerings: AwaitedPeerings
    async def txn(self, operations: Iterable[Txn], **options: Unpack[Options]) -> TxnResult:
        """Apply all operations or none: `txn([Txn.put("a", "1"), Txn.delete("b")])`. Raises TransactionFailed."""
    async def instances(self, service: str, *, tag: str | Sequence[str]='', passing: bool=True, **options: Unpack[ReadOptions]) -> list[Instance]:
        """Return the passing instances of a service, or with `passing=False` all of them."""
    def watch_instances(self, service: str, *, tag: str | Sequence[str]='', passing: bool=True, **options: Unpack[ReadOptions]) -> AsyncGenerator[list[Instance], None]:
        """Yield the instances of a service now and on each change. Waits out restarts of Consul."""
    async def changes(self, index: int | None=None, *, limit: int | None=None, newest: bool=False, wait: Duration=0, **options: Unpack[ChangeOptions]) -> Changes:
        """Return the changes after `index` with their actors, or without `index` all that the journal still has.

        `newest` gives the last `limit` instead of the first; `wait` is how long to wait for one. Raises ChangesGone."""
    def watch_changes(self, index: int | None=None, **options: Unpack[ChangeOptions]) -> AsyncGenerator[Change, None]:
        """Yield each change after `index`, or from now on, exactly once. Waits out outages; raises ChangesGone."""
    async def leader(self, service: str, **options: Unpack[ReadOptions]) -> str | None:
        """Return the current leader's candidate name (see `leading`), or None if there is no leader."""
