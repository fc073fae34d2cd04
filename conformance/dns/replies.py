"""Encodes the queries in the recorded DNS cases, and converts replies to the cases' `expect` format."""

from __future__ import annotations

import ipaddress
import json
import struct
import time
from collections import Counter
from pathlib import Path
from typing import Any

import dnslib

from pyconsul_agent.wire import dns

TYPES = {
    "A": 1, "NS": 2, "CNAME": 5, "SOA": 6, "NULL": 10, "PTR": 12, "HINFO": 13, "MX": 15, "TXT": 16, "AAAA": 28,
    "SRV": 33, "NAPTR": 35, "OPT": 41, "DS": 43, "DNSKEY": 48, "TSIG": 250, "IXFR": 251, "AXFR": 252, "ANY": 255,
    "CAA": 257,
}  # fmt: skip
CLASSES = {"IN": 1, "CH": 3, "HS": 4, "NONE": 254, "ANY": 255}
TYPE_NAMES = {number: name for name, number in TYPES.items()}
CLASS_NAMES = {number: name for name, number in CLASSES.items()}
RCODES = ("NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED")
FLAGS = {"qr": 15, "aa": 10, "tc": 9, "rd": 8, "ra": 7, "z": 6, "ad": 5, "cd": 4}
SECTIONS = ("answer", "authority", "additional")
SERIAL_SLACK_S = 5
OPT_BYTES, SUBNET_OPTION_BYTES = 11, 8
INTENDED_FILE = Path(__file__).parents[1] / "golden/dns/intended.json"
"""Overrides for `expect`, by case and step, where pyconsul intentionally differs from Consul."""

Json = dict[str, Any]


# --- queries --------------------------------------------------------------------------------------------------------


def packet(spec: Json, id_: int = 7) -> bytes:
    """Encode a query step as a packet with the ID `id_`."""
    if "raw" in spec:
        return struct.pack("!H", id_) + bytes.fromhex(spec["raw"])[2:]
    bits = spec.get("opcode", 0) << 11
    for flag in spec.get("flags", ["rd"]):
        bits |= 1 << FLAGS[flag]
    if "questions" in spec:
        questions = [dns.pack(dns.Message(0, 0, _question(entry)))[12:] for entry in spec["questions"]]
        return struct.pack("!6H", id_, bits, len(questions), 0, 0, 0) + b"".join(questions)
    sections = [[make_record(entry) for entry in spec.get(section, [])] for section in SECTIONS]
    if "edns" in spec:
        sections[2].append(make_opt_record(spec["edns"]))
    return dns.pack(dns.Message(id_, bits, _question(spec), *sections), compress=False)


def _number(table: dict[str, int], key: str | int) -> int:
    return key if isinstance(key, int) else table[key]


def _question(spec: Json) -> tuple[str, int, int]:
    return spec["name"], _number(TYPES, spec.get("type", "A")), _number(CLASSES, spec.get("class", "IN"))


def make_record(spec: Json) -> dns.Record:
    """Build a record from its description in a case."""
    type_, data = _number(TYPES, spec["type"]), spec["data"]
    parts: tuple[bytes | str, ...]
    match spec["type"]:
        case "A" | "AAAA":
            parts = (ipaddress.ip_address(data).packed,)
        case "NS" | "CNAME" | "PTR":
            parts = (data,)
        case "TXT":
            parts = (b"".join(dns.txt_rdata(text)[0] for text in data),)
        case "SRV":
            parts = (struct.pack("!3H", data["priority"], data["weight"], data["port"]), data["target"])
        case "MX":
            parts = (struct.pack("!H", data["preference"]), data["exchange"])
        case "SOA":
            numbers = [data[key] for key in ("serial", "refresh", "retry", "expire", "minimum")]
            parts = (data["mname"], data["rname"], struct.pack("!5I", *numbers))
        case _:
            parts = (bytes.fromhex(data),)
    return dns.Record(spec["name"], type_, spec.get("ttl", 0), parts, _number(CLASSES, spec.get("class", "IN")))


def make_opt_record(edns: Json) -> dns.Record:
    """Build an OPT record from its description in a case."""
    data = b""
    if "ecs" in edns:
        ecs = edns["ecs"]
        raw = ipaddress.ip_address(ecs["address"]).packed
        family = ecs.get("family", 2 if len(raw) == 16 else 1)
        body = struct.pack("!HBB", family, ecs["source"], ecs.get("scope", 0)) + raw[: (ecs["source"] + 7) // 8]
        data += struct.pack("!HH", dns.ECS_OPTION, len(body)) + body
    for option in edns.get("options", []):
        body = bytes.fromhex(option["data"])
        data += struct.pack("!HH", option["code"], len(body)) + body
    ttl = edns.get("version", 0) << 16 | (0x8000 if edns.get("do") else 0)
    return dns.Record(".", dns.OPT, ttl, (data,), edns.get("udp_size", 4096))


# --- replies --------------------------------------------------------------------------------------------------------


def normalise_reply(reply: bytes, spec: Json, id_: int = 7, *, ports: dict[int, str] | None = None) -> Json:
    """Convert a reply to the `expect` format. An invalid reply raises DecodeError or a dnslib error."""
    message = dns.parse_message(reply)
    if message.question is None or message.question[1:] != (0, 0):
        dnslib.DNSRecord.parse(reply)  # another library can read it, too
    bits = message.flags
    out: Json = {
        "size": len(reply),
        "rcode": RCODES[bits & 15],
        "flags": [name for name, bit in FLAGS.items() if bits >> bit & 1],
        "compressed": len(dns.pack(message, compress=False)) > len(reply),
    }
    if message.id != id_:
        out["id"] = "not the id of the query"
    if bits & dns.OPCODE_MASK:
        out["opcode"] = (bits & dns.OPCODE_MASK) >> 11
    expected_question = [{"name": spec.get("name"), "type": spec.get("type", "A"), "class": spec.get("class", "IN")}]
    question = []
    if message.question is not None:
        name, type_, cls = message.question
        question = [{"name": name, "type": TYPE_NAMES.get(type_, type_), "class": CLASS_NAMES.get(cls, cls)}]
    if question != expected_question:
        out["question"] = question
    for section, records in zip(SECTIONS, (message.answers, message.authority, message.additional), strict=True):
        rows: list[Json] = []
        for record in records:
            if record.type == dns.OPT:
                out["edns"] = {**opt_json(record), "position": f"{section}[{len(rows)}]"}
            else:
                rows.append(record_json(record, ports or {}))
        if rows:
            out[section] = rows
    return out


def opt_json(record: dns.Record) -> Json:
    """Convert an OPT record to the `edns` format."""
    out: Json = {
        "udp_size": record.cls,
        "ext_rcode": record.ttl >> 24,
        "version": record.ttl >> 16 & 0xFF,
        "do": bool(record.ttl & 0x8000),
    }
    raw = b"".join(part for part in record.data if isinstance(part, bytes))
    offset = 0
    while offset < len(raw):
        code, size = struct.unpack_from("!HH", raw, offset)
        body = raw[offset + 4 : offset + 4 + size]
        offset += 4 + size
        if code != dns.ECS_OPTION:
            out.setdefault("options", []).append({"code": code, "data": body.hex()})
            continue
        family, source, scope = struct.unpack_from("!HBB", body)
        address = ipaddress.ip_address(body[4:].ljust(16 if family == 2 else 4, b"\0"))
        out["ecs"] = {"family": family, "source": source, "scope": scope}
        out["ecs"] |= {"address": str(address), "octets": len(body) - 4}
    return out


def record_json(record: dns.Record, ports: dict[int, str]) -> Json:
    """Convert a record to the format used in the sections of `expect`."""
    type_ = TYPE_NAMES.get(record.type, record.type)
    first: Any = record.data[0] if record.data else b""
    data: Any
    match type_:
        case "A" | "AAAA":
            data = str(ipaddress.ip_address(first))
        case "NS" | "CNAME" | "PTR":
            data = first
        case "TXT":
            data, offset = [], 0
            while offset < len(first):
                data.append(first[offset + 1 : offset + 1 + first[offset]].decode("utf-8", "backslashreplace"))
                offset += 1 + first[offset]
        case "SRV":
            priority, weight, port = struct.unpack("!3H", first)
            data = {"priority": priority, "weight": weight, "port": ports.get(port, port), "target": record.data[1]}
        case "MX":
            data = {"preference": struct.unpack("!H", first)[0], "exchange": record.data[1]}
        case "SOA":
            data = _soa(record)
        case _:
            data = first.hex()
    cls = CLASS_NAMES.get(record.cls, record.cls)
    return {"name": record.name, "type": type_, "class": cls, "ttl": record.ttl, "data": data}


def _soa(record: dns.Record) -> Json:
    mname, rname, numbers = record.data
    assert isinstance(numbers, bytes)
    data: Json = {"mname": mname, "rname": rname}
    data |= zip(("serial", "refresh", "retry", "expire", "minimum"), struct.unpack("!5I", numbers), strict=True)
    if abs(data["serial"] - time.time()) <= SERIAL_SLACK_S:
        data["serial"] = "$NOW"
    return data


def with_intended_replies(name: str, case: Json) -> Json:
    """Return a recorded case with Consul's incorrect replies replaced by the intended ones."""
    steps = json.loads(INTENDED_FILE.read_text()).get(name, {})
    for number, parts in steps.items():
        step = case["steps"][int(number)]
        if "elapsed" in parts:  # the time limits are stored with the query
            step["dns"]["elapsed"] = parts.pop("elapsed")
        step["expect"].update(parts)
    for step in case["steps"]:
        if "edns" in step.get("dns", ()) and "rcode" in step["expect"] and "edns" not in step["expect"]:
            _expect_opt(step["dns"]["edns"], step["expect"])
    return case


def _expect_opt(query_edns: Json, expect: Json) -> None:
    """Add the OPT record that Consul leaves out of refusals and of truncated replies."""
    edns = {"udp_size": query_edns["udp_size"], "version": 0, "do": False, "ext_rcode": 0}
    edns["position"] = f"additional[{len(expect.get('additional', ()))}]"
    expect["size"] += OPT_BYTES
    if subnet := query_edns.get("ecs"):
        octets = (subnet["source"] + 7) // 8
        edns["ecs"] = {**subnet, "family": 1, "octets": octets, "scope": 0}
        expect["size"] += SUBNET_OPTION_BYTES + octets
    expect["edns"] = edns


# --- comparison -----------------------------------------------------------------------------------------------------


def text(value: object) -> str:
    """Serialize a value canonically, regardless of its key order."""
    return json.dumps(value, sort_keys=True, ensure_ascii=False)


def diff_reply(
    want: Json, got: Json, match: Json | None = None, pools: dict[str, list[Json]] | None = None
) -> list[str]:
    """Describe how a reply differs from the expected one. `-` marks expected lines, and `+` marks actual ones."""
    match, lines = match or {}, []
    for key in sorted({*want, *got}):
        mode = match.get(key)
        if mode == "any":
            continue
        if isinstance(mode, dict):
            lines += _not_a_sample(key, want, got, (pools or {})[mode["sample"]])
        elif key in SECTIONS:
            expected_rows = Counter(text(row) for row in want.get(key, []))
            actual_rows = Counter(text(row) for row in got.get(key, []))
            lines += [f"{key}: - {row}" for row in (expected_rows - actual_rows).elements()]
            lines += [f"{key}: + {row}" for row in (actual_rows - expected_rows).elements()]
        elif want.get(key) != got.get(key):
            lines += [f"{key}: - {text(want.get(key))}", f"{key}: + {text(got.get(key))}"]
    if match.get("glue"):
        targets = {row["data"]["target"].lower() for row in got.get("answer", []) if row["type"] == "SRV"}
        owners = {row["name"].lower() for row in got.get("additional", [])}
        lines += [f"additional: glue and targets differ: {name}" for name in sorted(targets ^ owners)]
    return lines


def _not_a_sample(key: str, want: Json, got: Json, pool: list[Json]) -> list[str]:
    """Check that there are as many records as expected, and that they are distinct and all from the pool."""
    strange = Counter(map(text, got.get(key, []))) - Counter(map(text, pool))
    lines = [f"{key}: not of the sample: {row}" for row in strange]
    if len(want.get(key, [])) != len(got.get(key, [])):
        lines.append(f"{key}: {len(got.get(key, []))} records, not {len(want.get(key, []))}")
    return lines
