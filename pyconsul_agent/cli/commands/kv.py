"""`kv get|put|delete|export|import`."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pyconsul_agent.cli import import_preview
from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.failures import at_most, failing, opening
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API, APIError
from pyconsul_agent.cli.tables import tab_stops
from pyconsul_agent.cli.terminal import Progress
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.wire.go.gotypes import from_base64

STDIN_BYTES_MAX = 512 * 1024 * 1024

Pair = Mapping[str, Any]


# --- get -----------------------------------------------------------------------------------------------------------


def run_get(context: Context, arguments: Sequence[str]) -> int:
    """One value, a tree, or the keys of a tree."""
    at_most(arguments, 1)
    key = arguments[0].removeprefix("/") if arguments else ""
    many = context.on("recurse") or context.on("keys")
    if not key and not many:
        return context.complain("Error! Missing KEY argument")
    try:
        api = context.api()
        if context.on("keys"):
            for name in _read(api, key, {"keys": "", "separator": context.text("separator")}) or []:
                context.say(name)
            return 0
        pairs = _read(api, key, {"recurse": ""} if context.on("recurse") else {})
    except APIError as error:
        # compat: read errors come without the server's words, only with the status (1.10.11).
        text = f"Unexpected response code: {error.status}" if error.status else str(error)
        return context.complain(f"Error querying Consul agent: {text}")
    if context.on("recurse"):
        _print_tree(context, pairs or [])
    elif not pairs:
        return context.complain(f"Error! No key exists at: {key}")
    elif context.on("detailed"):
        context.out.write(_details(context, pairs[0]))
    else:
        context.say(_value(context, pairs[0]))
    return 0


def _read(api: API, key: str, query: Mapping[str, str], progress: Callable[[int], object] | None = None) -> Any:
    """The decoded answer; None when nothing is there."""
    answer = api.get(f"/v1/kv/{key}", dict(query), progress=progress)
    return None if answer.status == 404 else answer.expect_ok().json()


def _print_tree(context: Context, pairs: Sequence[Pair]) -> None:
    for index, pair in enumerate(pairs):
        if not context.on("detailed"):
            context.say(f"{pair['Key']}:{_value(context, pair)}")
            continue
        if index:
            context.say()
        context.out.write(_details(context, pair))


def _value(context: Context, pair: Pair) -> str:
    encoded = pair.get("Value") or ""
    if context.on("base64"):
        return str(encoded)
    return base64.b64decode(encoded).decode("utf-8", "surrogateescape")


def _details(context: Context, pair: Pair) -> str:
    rows = [
        ("CreateIndex", str(pair["CreateIndex"])),
        ("Flags", str(pair["Flags"])),
        ("Key", str(pair["Key"])),
        ("LockIndex", str(pair["LockIndex"])),
        ("ModifyIndex", str(pair["ModifyIndex"])),
        ("Session", str(pair.get("Session") or "-")),
        ("Value", _value(context, pair)),
    ]
    return f"{tab_stops(rows)}\n"


# --- put -----------------------------------------------------------------------------------------------------------


def run_put(context: Context, arguments: Sequence[str]) -> int:
    """Write one key, plainly or under a condition."""
    session = context.text("session")
    if not arguments:
        return context.complain("Error! Missing KEY argument")
    if len(arguments) > 2:
        return context.complain(f"Error! Too many arguments (expected 1 or 2, got {len(arguments)})")
    if (context.on("acquire") or context.on("release")) and not session:
        return context.complain("Error! Missing -session (required with -acquire and -release)")
    key = arguments[0]
    data = _data(context, arguments[1]) if len(arguments) == 2 else b""
    if context.on("base64"):
        data = _decoded(context, data)
    query = {"flags": str(context.number("flags"))} if context.number("flags") else {}
    index = context.number("modify-index")
    if context.on("cas"):
        query["cas"] = str(index)
        lost = "CAS performed with index=0 and key already exists." if index == 0 else "CAS failed"
        texts = (f"Success! Data written to: {key}", f"Error! Did not write to {key}: {lost}")
    elif context.on("acquire"):
        query["acquire"] = session
        texts = (f"Success! Lock acquired on: {key}", "Error! Did not acquire lock")
    elif context.on("release"):
        query["release"] = session
        texts = (f"Success! Lock released on: {key}", "Error! Did not release lock")
    else:
        texts = (f"Success! Data written to: {key}", "")
    if key.startswith("/"):
        return context.complain(f"Error! Failed writing data: Invalid key. Key must not begin with a '/': {key}")
    written = _is_true(context.api().perform("Error! Failed writing data", "PUT", f"/v1/kv/{key}", query, data))
    if not written and texts[1]:
        return context.complain(texts[1])
    context.say(texts[0])
    return 0


def _data(context: Context, text: str) -> bytes:
    """DATA: literal, `@file`, or `-` for stdin."""
    if text.startswith("@"):
        with opening("Error! Failed to read file: "), open(text[1:], "rb") as file:
            return file.read()
    if text == "-":
        return context.stdin.read(STDIN_BYTES_MAX)
    return text.encode("utf-8", "surrogateescape")


def _decoded(context: Context, data: bytes) -> bytes:
    try:
        return from_base64(data.decode("utf-8", "surrogateescape"))
    except ValueError as error:
        # compat: 1.10.11 says so, writes an empty value all the same, and exits 0.
        context.complain(f"Error! Cannot base 64 decode data: {error}")
        return b""


def _is_true(body: bytes) -> bool:
    return body.strip() == b"true"


# --- delete --------------------------------------------------------------------------------------------------------


def run_delete(context: Context, arguments: Sequence[str]) -> int:
    """Delete a key, or a tree."""
    at_most(arguments, 1, "Error! ")
    key = arguments[0].removeprefix("/") if arguments else ""
    index = context.number("modify-index")
    if not key and not context.on("recurse"):
        return context.complain("Error! Missing KEY argument")
    if index and not context.on("cas"):
        return context.complain("Cannot specify -modify-index without -cas!")
    if context.on("cas") and not index:
        return context.complain("Cannot delete a key that does not exist. Provide a -modify-index greater than than 0.")
    if context.on("cas") and context.on("recurse"):
        return context.complain("Cannot specify both -cas and -recurse!")
    query = {"recurse": ""} if context.on("recurse") else {"cas": str(index)} if context.on("cas") else {}
    what = "prefix" if context.on("recurse") else "key"
    answer = context.api().perform(f"Error! Did not delete {what} {key}", "DELETE", f"/v1/kv/{key}", query)
    if context.on("cas") and not _is_true(answer):
        return context.complain(f"Error! Did not delete key {key}: CAS failed")
    context.say(f"Success! Deleted {'keys with prefix' if context.on('recurse') else 'key'}: {key}")
    return 0


# --- export, import ------------------------------------------------------------------------------------------------


def run_export(context: Context, arguments: Sequence[str]) -> int:
    """A tree as JSON."""
    at_most(arguments, 1, "Error! ")
    key = arguments[0].removeprefix("/") if arguments else ""
    with (
        failing("Error querying Consul agent", APIError),
        Progress(context.err, "Exporting", shown=not context.out.isatty()) as progress,
    ):
        pairs = _read(context.api(), key, {"recurse": ""}, progress.add) or []
    exported = [{"key": p["Key"], "flags": p["Flags"], "value": p.get("Value") or ""} for p in pairs]
    text = json.dumps(exported, indent="\t", ensure_ascii=False)
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    context.say(text)
    return 0


EXPORTED = {"key", "flags", "session", "lockindex", "createindex", "modifyindex", "namespace", "partition"}
"""What an entry may have beside its value, in lower case."""


class Entry(GoStruct):
    """One key of an export. `/v1/kv/?recurse` says more of it, and by other letter case."""

    key: str = wire("key", default="")
    flags: int = wire("flags", default=0)
    value: str = wire("value", default="")


def run_import(context: Context, arguments: Sequence[str]) -> int:
    """Write what `kv export` printed, or `/v1/kv/?recurse` answered; nothing if an entry is malformed."""
    if not arguments:
        return context.complain("Error! Missing DATA argument")
    at_most(arguments, 1, "Error! ")
    if not (data := _data(context, arguments[0])):
        return context.complain("Error! Empty DATA argument")
    with failing("Cannot unmarshal data", ValueError, DecodeError):
        entries = _entries(data)
    api = context.api()
    prefix = context.text("prefix").rstrip("/")
    keyed = [(f"{prefix}/{entry.key.removeprefix('/')}" if prefix else entry.key, entry) for entry in entries]
    for key, entry in keyed:  # compat: Consul writes the keys before it
        if problem := _malformed(key, entry):
            return context.complain(problem)
    if context.on("dry-run"):
        return _compare(context, api, dict(keyed)) or _foresee(context, api, keyed)
    # On a terminal the lines that follow say how far it is.
    progress = Progress(context.err, "Importing", len(entries), unit="keys", shown=not context.out.isatty())
    with progress:
        for key, entry in keyed:
            if problem := _written(api, key, entry):
                return context.complain(problem)
            context.say(f"Imported: {key}")
            progress.add(1)
    return 0


def _compare(context: Context, api: API, entries: Mapping[str, Entry]) -> int:
    """What an import would change, as a diff."""
    from pyconsul_agent.cli.diffs import difference, printable

    added = changed = 0
    for key, entry in entries.items():
        with failing(f"Error! Cannot compare key {printable(key)}", ValueError, APIError):
            value, present = from_base64(entry.value), _present(api, key)
        old, flags = (base64.b64decode(present["Value"] or ""), present["Flags"]) if present else (b"", 0)
        if present and (old, flags) == (value, entry.flags):
            continue
        added, changed = added + (not present), changed + bool(present)
        context.say(f"--- {printable(key) if present else '/dev/null'}\n+++ {printable(key)}")
        if flags != entry.flags:
            context.say(f"Flags: {flags} -> {entry.flags}")
        context.out.writelines(f"{line}\n" for line in difference(old, value))
    unchanged = len(entries) - added - changed
    context.say(f"Dry run: {added} to add, {changed} to change, {unchanged} unchanged. Nothing was written.")
    return 0


def _foresee(context: Context, api: API, keyed: Sequence[tuple[str, Entry]]) -> int:
    """Name the keys at which an import would stop."""
    from pyconsul_agent.cli.diffs import printable

    values = [(key, len(from_base64(entry.value))) for key, entry in keyed]
    requests = [
        (key, len(import_preview.transaction(key, entry.flags, from_base64(entry.value))))
        for key, entry in keyed
        if not _fits_a_path(key)
    ]
    with failing("Error! Cannot tell whether the import would succeed", APIError):
        stops = [*import_preview.too_large(api, values, requests), *import_preview.forbidden(api, list(dict(keyed)))]
    for key, reason in stops:
        context.complain(f"Error! The import would stop at key {printable(key)}: {reason}")
    return 1 if stops else 0


def _present(api: API, key: str) -> Pair | None:
    """A key that is not `_malformed`, as it is now. Raises APIError."""
    if _fits_a_path(key):
        return next(iter(_read(api, key, {}) or ()), None)
    answer = api.put("/v1/txn", body=json.dumps([{"KV": {"Verb": "get", "Key": key}}]).encode())
    if answer.status == 409 and b"doesn't exist" in answer.body:
        return None
    results = answer.expect_ok().json()["Results"]
    if not results:
        raise APIError("Permission denied")
    pair: Pair = results[0]["KV"]
    return pair


def _entries(data: bytes) -> list[Entry]:
    """The keys of an export. Raises ValueError and DecodeError."""
    from pyconsul_agent.wire.go.documents import read, text_of
    from pyconsul_agent.wire.go.gojson_reader import mismatch

    doubts: list[str] = []
    value = read(text_of(data), "json", doubts)
    if doubts:
        raise ValueError(doubts[0])  # one of two values would be lost
    if not isinstance(value, list | None):
        raise mismatch(value, "", "[]*impexp.Entry")
    return [_entry(item, number) for number, item in enumerate(value or (), 1)]


def _entry(item: object, number: int) -> Entry:
    """One key of an export. Raises ValueError that says which."""
    from pyconsul_agent.wire.go.gojson_reader import decode

    try:
        entry = decode(Entry, item, lenient=True)
        names = {name.lower() for name in item} if isinstance(item, dict) else set()
        if "value" not in names and (unknown := names - EXPORTED):  # compat: Consul writes an empty value
            raise ValueError(f'no "value", but the unknown member "{min(unknown)}"')
        for name, place in item.items() if isinstance(item, dict) else ():
            if name.lower() in ("namespace", "partition") and place not in (None, "", "default"):
                raise ValueError(f"the {name.lower()} {json.dumps(place)} is a feature of Consul Enterprise")
        if entry.flags < 0:
            raise ValueError(f"json: cannot unmarshal number {entry.flags} into Go struct field .flags of type uint64")
    except ValueError as error:
        raise ValueError(f"{error} (entry {number})") from None
    return entry


def _malformed(key: str, entry: Entry) -> str:
    """Why no agent would take a key; empty if one may."""
    try:
        from_base64(entry.value)
    except ValueError as error:
        return f"Error base 64 decoding value for key {key}: {error}"
    if key.startswith("/"):
        return f"Error! Failed writing data for key {key}: Invalid key. Key must not begin with a '/': {key}"
    return "" if key else "Error! An entry has no key"


def _written(api: API, key: str, entry: Entry) -> str:
    """Write one key that is not `_malformed`; what went wrong."""
    value = from_base64(entry.value)
    try:
        if _fits_a_path(key):
            api.put(f"/v1/kv/{key}", {"flags": str(entry.flags)} if entry.flags else {}, value).expect_ok()
        else:  # compat: Consul writes another key, or none
            api.put("/v1/txn", body=import_preview.transaction(key, entry.flags, value)).expect_ok()
    except APIError as error:
        return f"Error! Failed writing data for key {key}: {error}"
    return ""


def _fits_a_path(key: str) -> bool:
    """Whether `/v1/kv/` reaches the key. A path with `//`, `.` or `..` is redirected; a transaction takes any key."""
    return "//" not in key and not {".", ".."} & set(key.split("/"))


GET = Command(
    "consul kv get [options] [KEY_OR_PREFIX]",
    "Reads a key, a tree of keys (-recurse), or the names of a tree (-keys).",
    run_get,
    (
        Flag("base64", "bool", "Show values in base64."),
        Flag("detailed", "bool", "Show indexes, flags and session too."),
        Flag("keys", "bool", "Show only names."),
        Flag("recurse", "bool", "Everything below the prefix."),
        Flag("separator", "string", "With -keys: names are cut after this text.", "/"),
    ),
    groups="CSN",
)
PUT = Command(
    "consul kv put [options] KEY [DATA]",
    "Writes a key. DATA is literal, @ and a file name, or - for standard input.",
    run_put,
    (
        Flag("acquire", "bool", "Take the lock of the key for -session."),
        Flag("base64", "bool", "DATA is base64."),
        Flag("cas", "bool", "Write only if the key's index is still -modify-index; 0: only if there is none."),
        Flag("flags", "uint", "A number kept with the key.", 0),
        Flag("modify-index", "uint", "The index for -cas.", 0),
        Flag("release", "bool", "Give the lock of the key back for -session."),
        Flag("session", "string", "Session for -acquire and -release."),
    ),
    groups="CSN",
)
DELETE = Command(
    "consul kv delete [options] KEY_OR_PREFIX",
    "Deletes a key, or everything below a prefix (-recurse).",
    run_delete,
    (
        Flag("cas", "bool", "Delete only if the key's index is still -modify-index."),
        Flag("modify-index", "uint", "The index for -cas.", 0),
        Flag("recurse", "bool", "Everything below the prefix."),
    ),
    groups="CSN",
)
EXPORT = Command("consul kv export [KEY_OR_PREFIX]", "Shows a tree as JSON.", run_export, groups="CSN")
IMPORT = Command(
    "consul kv import [DATA]",
    "Writes a tree that `kv export` printed. DATA is literal, @ and a file name, or - for standard input.",
    run_import,
    (
        Flag("dry-run", "bool", "Write nothing; show what would change, as a diff, and fail where the import would."),
        Flag("prefix", "string", "Write below this key."),
    ),
    groups="CSN",
)
