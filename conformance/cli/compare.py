"""Compares a CLI run with its recording, masking the variable parts that `golden/cli/README.md` describes.

This module starts no processes. Each difference is returned as a string, and a run passes if there are none.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from conformance.http.compare import UUID
from pyconsul_agent.cli.failures import NO_AGENT_ADVICE
from pyconsul_agent.cli.listings import ANONYMOUS_ADVICE

USAGE = "{{USAGE}}"
MORE_LOG_LINES = "{{MORE LOG LINES}}"
SHOWN_CHARACTERS = 600
KILLED_EXIT_CODE = -9

LOG_LINE = re.compile(r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z \[(?:TRACE|DEBUG|INFO|WARN|ERROR)\] {1,2}\S+: ")
JSON_LOG_LINE = re.compile(r'^\{.*"@level":')
LOG_MARK = "==> Log data will now stream in as it occurs:"
COMPARED_LOG_LINE = re.compile(
    r"\[(?:INFO|WARN|ERROR)\] +(agent: (?:Consul agent running!|Caught: signal=\S+|Graceful shutdown disabled\. Exiting"
    r"|Gracefully shutting down agent\.\.\.|Graceful exit completed|Exit code: code=\d+|BootstrapExpect is set to 1.*"
    r"|bootstrap = true: do not enable unless necessary|Node name .*))"
)
"""Log lines that users wait for. pyconsul words the other lines differently (docs/reference/differences.md)."""

WITHOUT_TOKEN = frozenset({"acl-deny-catalog", "denied-intention-list", "denied-config-list"})
"""Runs where pyconsul first warns that the result is empty because no token was given.

See docs/reference/differences.md.
"""
INTENDED = (
    ("agent-*", "stdout", r"^ +(Build Date|Reporting Enabled): .*\n", ""),
    ("agent-*", "stdout", r"gRPC-TLS: 8503", "gRPC-TLS: -1"),
    ("watch-service-passing", "stdout", r'^ +"grpc_tls_port": "8503",\n', ""),
    ("acl-token-*", "stderr", r"^.*Use the -accessor-id parameter .*\n", ""),
    ("acl-auth-method-badtype", "stderr", r"aws-iam ", ""),
    ("acl-binding-rule-update", "stderr", r"\A",
     "Removed the bind type role, because -bind-type defaults to service.\n"),
)  # fmt: skip
"""Intentional differences (docs/internals/testing.md#intentional-differences): names, stream, pattern, replacement."""
NO_AGENT = re.compile(r'(?:Get|Put) "http://[^"]+": dial tcp \S+ connect: connection refused\n\Z')
"""The error after which pyconsul says how to start or reach an agent."""
WHILE_LEAVING = {"env-bad-ssl", "env-rpc-addr-ignored", "members-one-server"}
"""Runs that were recorded while a member was leaving, or just after it was stopped."""
UNORDERED_COMMANDS = {"exec", "keyring"}
"""Commands whose lines come from several nodes, in any order."""
COUNTER = re.compile(r"^(\t(?!encrypted = |state = ).*? = ).*$", re.MULTILINE)
COUNTER_GROUPS = ("raft:", "runtime:", "serf_lan:", "serf_wan:")
RAFT_COUNTER = re.compile(
    r'(Last (?:Contact|Term|Index): +|"(?:LastContact|LastTerm|LastIndex)": )("?[\w.µ]+"?)|"StableSince": "[^"]*"'
)
COMPACT_INDEX = re.compile(r'("(?:Create|Modify)Index":)\d+')
COMMIT_INDEX = re.compile(r"((?:true|false) +3 +)\d+ +(?:-|\d+ commits?)$", re.MULTILINE)
VOTERS = re.compile(r'(Voters"?:[\s\["]+[0-9a-f-]{36})((?:[\s",]+[0-9a-f-]{36}(?=[",]*\n))+)')
SESSION_LINE = re.compile(r"^Session {10}.*$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a pyconsul run. `code` is KILLED if the command never exited."""

    code: int
    out: str
    err: str
    folder: Path = field(default_factory=Path)


def with_advice(stderr: str) -> str:
    """Append the advice that pyconsul prints after Consul's message when no agent is reachable or a key is unknown."""
    if stderr.startswith("Config validation failed"):
        return stderr.replace("invalid config key servr\n", "invalid config key servr; did you mean server?\n")
    return f"{stderr}{NO_AGENT_ADVICE}\n" if NO_AGENT.search(stderr) else stderr


def as_intended(run: Mapping[str, Any], stream: str) -> str:
    """Return a recorded stream with the changes that `INTENDED` lists for its run."""
    text: str = run[stream]
    for names, changed_stream, pattern, replacement in INTENDED:
        if changed_stream == stream and any(fnmatchcase(run["name"], name) for name in names.split()):
            text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
    return text


def find_problems(run: Mapping[str, Any], ours: Result, hostname: str) -> list[str]:
    """Describe how a run differs from its recording. The result is empty if they match."""
    if run["name"] in WITHOUT_TOKEN:
        run = {**run, "stderr": f"{ANONYMOUS_ADVICE}\n{run['stderr']}"}
    run = {**run, "stdout": as_intended(run, "stdout"), "stderr": with_advice(as_intended(run, "stderr"))}
    return find_differences(run, ours, hostname)


def find_differences(run: Mapping[str, Any], ours: Result, hostname: str) -> list[str]:
    """Compare a result with its recording, without allowing for the advice that only pyconsul prints."""
    mismatches: list[str] = []
    if ours.code != run["exit"]:
        mismatches.append(f"exit code {ours.code}, recorded {run['exit']}")
    for stream, actual in (("stdout", ours.out), ("stderr", ours.err)):
        actual = without_hostname(actual, hostname)
        if run["name"] in WHILE_LEAVING:
            run = {**run, stream: _without_status(run[stream])}
            actual = _without_status(actual)
        mismatches += _compare_output(run, stream, actual)
    return mismatches + _compare_files(run, ours.folder)


def without_hostname(text: str, hostname: str) -> str:
    """Replace this machine's name with the one that the recordings use."""
    return re.sub(rf"\b{re.escape(hostname)}\b", "host1", text)


def _compare_output(run: Mapping[str, Any], stream: str, actual: str) -> list[str]:
    recorded: str = run[stream]
    if _is_log(run, recorded):
        return _log_problems(stream, actual, recorded)
    for varying in run.get("varies", ()):
        if varying["in"] == stream and "regex" in varying:
            pattern = re.compile(varying["regex"], re.MULTILINE)
            actual, recorded = (pattern.sub(f"<{varying['kind']}>", text) for text in (actual, recorded))
    actual, recorded = _mask_counters(run["argv"], actual), _mask_counters(run["argv"], recorded)
    if USAGE in recorded:
        head = recorded.split(USAGE)[0]
        is_same = actual.startswith(head) and len(actual) > len(head)
    elif run["argv"][1] in UNORDERED_COMMANDS:
        is_same = _sorted_lines(actual) == _sorted_lines(recorded)
    else:
        is_same = actual == recorded
    return (
        [] if is_same else [f"{stream} is {actual[:SHOWN_CHARACTERS]!r}", f"  recorded {recorded[:SHOWN_CHARACTERS]!r}"]
    )


def _sorted_lines(text: str) -> list[str]:
    """Sort lines. The parenthesis that closes a list of errors gets its own line, since any error may come last."""
    return sorted(re.sub(r"\)\n\Z", "\n)", text).splitlines())


def _without_status(text: str) -> str:
    return re.sub(r" +", " ", re.sub(r"\b(?:leaving|left|alive|failed)\b", "#", text))


def _mask_counters(argv: list[str], text: str) -> str:
    """Mask the Raft and Serf counters, which vary but are not marked in the recording."""
    if argv[1:] == ["info"]:
        groups = re.split(r"^(?=\w+:$)", text, flags=re.MULTILINE)
        return "".join(COUNTER.sub(r"\1#", g) if g.startswith(COUNTER_GROUPS) else g for g in groups)
    if argv[1:3] == ["snapshot", "inspect"]:
        return _inspection(text)
    if argv[1:4] == ["operator", "raft", "list-peers"]:
        return COMMIT_INDEX.sub(r"\1#", text)
    if argv[1] == "watch":
        return COMPACT_INDEX.sub(r"\1#", text)
    if argv[1:4] == ["operator", "autopilot", "state"]:
        return VOTERS.sub(_followers_sorted, RAFT_COUNTER.sub(r"\1#", text))
    if argv[1:3] == ["kv", "get"]:
        return SESSION_LINE.sub(lambda line: line[0] if line[0].endswith(" -") else "Session          #", text)
    return text


def _followers_sorted(voters: re.Match[str]) -> str:
    """Sort the followers. They are listed by how long they have been healthy, which any stall can change."""
    ids = iter(sorted(re.findall(UUID, voters[2])))
    return voters[1] + re.sub(UUID, lambda _: next(ids), voters[2])


def _inspection(text: str) -> str:
    """Reduce `snapshot inspect` output to its layout, since the snapshot's contents differ from the recording."""
    if text.startswith("{"):
        text = re.sub(r'\{\s+"Name": "\w+",\s+"Sum": \d+,\s+"Count": \d+\s+\},?\s+', "<row> ", text)
        return re.sub(r"(?:<row> )+", "<rows> ", re.sub(r": \d+", ": #", text))
    lines = [re.sub(r"  +", "  ", line) for line in text.splitlines()]
    kept_lines = [line for line in lines if not re.fullmatch(r" \w+  \d+  [\d.]+[KMG]?B", line)]
    return "\n".join(re.sub(r"[\d.]+(?:[KMG]?B)?", "#", line) for line in kept_lines)


# --- logs ----------------------------------------------------------------------------------------------------------


def _is_log(run: Mapping[str, Any], recorded: str) -> bool:
    return run["argv"][1] in ("agent", "monitor") and (
        LOG_MARK in recorded or MORE_LOG_LINES in recorded or bool(LOG_LINE.match(recorded) or "@level" in recorded)
    )


def _log_problems(stream: str, actual: str, recorded: str) -> list[str]:
    """Check that the banner matches, that log lines are well formed, and that the lines users wait for appear."""
    banner, log = _split(actual)
    wanted_banner, wanted_log = _split(recorded)
    mismatches = []
    if _ids_masked(banner) != _ids_masked(wanted_banner):
        mismatches.append(f"{stream}: the banner is {banner!r}, recorded {wanted_banner!r}")
    form = JSON_LOG_LINE if "@level" in wanted_log else LOG_LINE
    # A multi-line message continues on indented lines.
    strange = [line for line in log.splitlines() if line.strip() and line[0] not in ' \t"' and not form.match(line)]
    if strange:
        mismatches.append(f"{stream}: not a log line: {strange[0]!r}")
    if not log.strip() and wanted_banner:
        mismatches.append(f"{stream}: no log lines")
    logged_lines = set(COMPARED_LOG_LINE.findall(_ids_masked(log)))
    mismatches += [
        f"{stream}: no line {line!r}"
        for line in COMPARED_LOG_LINE.findall(_ids_masked(wanted_log))
        if line not in logged_lines
    ]
    return mismatches


def _split(text: str) -> tuple[str, str]:
    banner, mark, log = text.partition(LOG_MARK)
    return (banner + mark, log) if mark else ("", text)


def _ids_masked(text: str) -> str:
    return re.sub(r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "<uuid>", text)


# --- files ---------------------------------------------------------------------------------------------------------


def _compare_files(run: Mapping[str, Any], folder: Path) -> list[str]:
    mismatches = []
    for name, expected in run.get("files", {}).items():
        path = folder / name
        if not path.exists():
            mismatches.append(f"file {name} was not written")
            continue
        mode = oct(path.stat().st_mode & 0o777)
        if mode != expected["mode"]:
            mismatches.append(f"file {name} has mode {mode}, recorded {expected['mode']}")
        first, recorded_first = path.read_text().split("\n")[0], expected["text"].split("\n")[0]
        if "-----" in recorded_first and first != recorded_first:
            mismatches.append(f"file {name} begins with {first!r}, recorded {recorded_first!r}")
    for field_name, actual in listings(run, folder).items():
        mismatches += _compare_listing(f"the {field_name}", actual, run[field_name])
    return mismatches


def listings(run: Mapping[str, Any], folder: Path) -> dict[str, list[str]]:
    """List what a run wrote to its `-output`, for those of the fields `archive` and `tree` that it has."""
    output = next((a.partition("=")[2] for a in run["argv"] if a.startswith("-output=")), "")
    found = {}
    if "archive" in run:
        found["archive"] = _list_archive(folder / f"{output}.tar.gz")
    if "tree" in run:
        found["tree"] = sorted(path.name for path in (folder / output).rglob("*"))
    return found


def _list_archive(path: Path) -> list[str]:
    import tarfile

    if not path.exists():
        return []
    with tarfile.open(path) as archive:
        return sorted(member.name.rstrip("/") for member in archive.getmembers())


def _compare_listing(label: str, actual: list[str], recorded: list[str]) -> list[str]:
    return [] if actual == sorted(recorded) else [f"{label} holds {actual}, recorded {recorded}"]
