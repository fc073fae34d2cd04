"""Reads, validates and stores prepared queries. They are executed in `server.endpoints.prepared_query`."""

from __future__ import annotations

from pyconsul_agent.errors import RPCError
from pyconsul_agent.state.keys import row_id, uuid_key
from pyconsul_agent.state.kv import find_session
from pyconsul_agent.state.rows import delete_if_present, put_indexed
from pyconsul_agent.state.schema import is_template
from pyconsul_agent.state.store import Store, Txn
from pyconsul_agent.state.table import fold
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.prepared_query import PreparedQuery

QUERIES_TABLE = "prepared-queries"
NAME_BYTES_TRIED_MAX = 256
"""The name length up to which every prefix is looked up.

For longer names, only prefixes with the length of an existing template name are tried.
"""
NAME_PREFIX_MATCH = "name_prefix_match"
"""The only template type. Other template validation happens before the command reaches the log."""


def get(store: Store, watch: WatchSet, query_id: str) -> tuple[int, PreparedQuery | None]:
    """Look up a query by ID."""
    watch.row(QUERIES_TABLE, row_id(query_id))
    return store.index(QUERIES_TABLE), store.tables.prepared_queries.get(row_id(query_id))


def list_all(store: Store, watch: WatchSet) -> tuple[int, list[PreparedQuery]]:
    """List all queries."""
    watch.table(QUERIES_TABLE)
    return store.index(QUERIES_TABLE), store.tables.prepared_queries.scan()


def resolve(store: Store, id_or_name: str) -> PreparedQuery | None:
    """Find a query by ID, then by name, then as the template whose name is the longest matching prefix."""
    table = store.tables.prepared_queries
    query = table.get(row_id(id_or_name)) or table.first("name", fold(id_or_name))
    if query is not None:
        return query
    name = fold(id_or_name)
    lengths = range(len(name) + 1) if len(name) <= NAME_BYTES_TRIED_MAX else map(len, table.index_keys("template"))
    for length in sorted(set(lengths), reverse=True):
        template = table.first("template", name[:length])
        if template is not None:
            return template
    return None


def put(txn: Txn, query: PreparedQuery) -> PreparedQuery:
    """Create or update a query. Raises RPCError if its ID, name or session is invalid."""
    table = txn.tables.prepared_queries
    if not query.id:
        raise RPCError("Missing Query ID")
    try:
        key = uuid_key(query.id)
    except ValueError as error:
        raise RPCError(f"failed prepared query lookup: index error: {error}") from error
    if query.name:
        if _is_name_taken(table.lookup("any_name", fold(query.name)), query):
            raise RPCError(f"name '{query.name}' aliases an existing query name")
    elif is_template(query) and _is_name_taken(table.lookup("template", b""), query):
        raise RPCError("a query template with an empty name already exists")
    if _is_uuid(query.name) and table.get(row_id(query.name)) is not None:
        raise RPCError(f"name '{query.name}' aliases an existing query ID")
    if query.session and find_session(txn.store, query.session) is None:
        raise RPCError(f'invalid session "{query.session}"')
    if is_template(query) and query.template.type != NAME_PREFIX_MATCH:
        raise RPCError(f"failed compiling template: Bad Template.Type '{query.template.type}'")
    row = put_indexed(txn, table, key, query)
    txn.set_index(QUERIES_TABLE)
    return row


def delete(txn: Txn, query_id: str) -> None:
    """Delete a query, if it exists."""
    delete_if_present(txn, txn.tables.prepared_queries, row_id(query_id), QUERIES_TABLE)


def _is_name_taken(rows: list[PreparedQuery], query: PreparedQuery) -> bool:
    return any(row_id(row.id) != row_id(query.id) for row in rows)


def _is_uuid(text: str) -> bool:
    try:
        uuid_key(text)
    except ValueError:
        return False
    return True
