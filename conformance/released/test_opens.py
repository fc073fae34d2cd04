"""An agent opens, whole, what releases stored: `VERSION/NAME.tar.gz` beside `NAME.answers.json`.

Each archive holds the data directory of a server that was killed. An agent started on a copy must give the answers
that it gave before; indexes included, but for the last change of what an agent registers anew.

Beside an archive may be:

    NAME.config.json    more configuration; null removes a key
    NAME.token          the secret that questions are asked with
    NAME.login.json     the body of a login that must still succeed

A question is a path, or `SECRET@path` for one with another token (`@path`: with none). An answer other than 200 is
`{"status": N}`. Where the answers have the roots of a CA, it must still sign: no answer shows its key. All secrets here
were made for these archives.

If the data directory has backups, the newest one must also found a cluster (`-init -restore`) with the same keys and
config entries. Without enrollment, `snapshot restore` loads it into a new server.
"""

from __future__ import annotations

import json
import math
import ssl
import subprocess
import tarfile
import tempfile
import time
import urllib.error
import urllib.request
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import OURS
from tests.support.waiting import TimedOut, wait_for

pytestmark = [pytest.mark.process, pytest.mark.gate]

HERE = Path(__file__).resolve().parent
ARCHIVES = sorted(HERE.glob("*/*.tar.gz"))
START_S = 60
SETTLE_S = 2
"""For a new leader to spoil what it has read, if it is going to."""
SYNC_S = 30
"""For checks to run and reach the catalog again, on a busy machine."""
KEYS = dict.fromkeys("bc", "cg8StVXbQJ0gPvMd9o7yrg==")
"""Archives whose gossip was encrypted, and that have no configuration beside them."""
NEVER_REWRITTEN = ("/v1/kv", "/v1/acl", "/v1/config", "/v1/session", "/v1/query", "/v1/connect/intentions")
FLOAT32_EPSILON = 2**-23
ROOTS = "/v1/connect/ca/roots"
RETIRED_ROOTS_S = 700 * 86_400
"""A CA forgets a retired root after two lives of a leaf, which are a year each in these archives."""


def ask(question: str, token: str, body: bytes | None = None) -> Any:
    if not question.startswith("/"):
        token, _, question = question.partition("@")
    request = urllib.request.Request(
        "http://127.0.0.1:8500" + question, body, {"X-Consul-Token": token} if token else {}
    )
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as reply:
            return json.load(reply)
    except urllib.error.HTTPError as error:
        with error:
            return {"status": error.code}


def beside(archive: Path, ending: str) -> str:
    path = archive.with_name(f"{archive.name.split('.')[0]}.{ending}")
    return path.read_text().strip() if path.exists() else ""


def config(archive: Path, data: Path) -> dict[str, object]:
    name = archive.name.split(".")[0]
    made = {
        "node_name": "server-a",
        "server": True,
        "bootstrap": True,
        "data_dir": str(data),
        "bind_addr": "127.0.0.1",
        "client_addr": "127.0.0.1",
        "performance": {"raft_multiplier": 1},
        "connect": {"enabled": True},
    }
    made |= ({"encrypt": KEYS[name]} if name in KEYS else {}) | json.loads(beside(archive, "config.json") or "{}")
    return {key: value for key, value in made.items() if value is not None}


def without(value: Any, names: tuple[str, ...]) -> Any:
    if isinstance(value, dict):
        return {k: without(v, names) for k, v in value.items() if k not in names}
    return [without(v, names) for v in value] if isinstance(value, list) else value


def lasting(question: str, answer: Any, age_s: float) -> Any:
    """An answer without what a restart or time may change: outputs, last changes, retired roots, a journal's end."""
    path = question[question.index("/") :]
    if path == ROOTS and age_s > RETIRED_ROOTS_S and "Roots" in answer:
        answer = answer | {"Roots": [root for root in answer["Roots"] if root["Active"]]}
    if path.startswith("/v1/changes"):
        answer = answer.get("Changes", answer)
    if path in ("/v1/acl/policies", "/v1/changes?kind=acl") and isinstance(answer, list):
        answer = [row for row in answer if row.get("Name") != "builtin/global-read-only"]  # a leader adds it
    if path.startswith("/v1/changes"):
        return answer
    return answer if path.startswith(NEVER_REWRITTEN) else without(answer, ("Output", "ModifyIndex", "LastContact"))


def holds(now: Any, then: Any) -> bool:
    """Whether all that was answered then is answered now. An object may have new members."""
    if isinstance(then, dict):
        return isinstance(now, dict) and all(name in now and holds(now[name], value) for name, value in then.items())
    if isinstance(then, list):
        return isinstance(now, list) and len(now) == len(then) and all(map(holds, now, then, strict=True))
    if isinstance(now, float) and isinstance(then, float):  # releases showed a split's weight with more digits
        return math.isclose(now, then, rel_tol=FLOAT32_EPSILON)
    return bool(now == then)


def unpack(archive: Path, folder: Path) -> float:
    """The age of its newest file, in seconds."""
    with tarfile.open(archive) as tar:
        members = tar.getmembers()
        if any(not (m.isfile() or m.isdir()) or m.name.startswith("/") or ".." in m.name.split("/") for m in members):
            raise tarfile.TarError("it holds more than plain files")
        tar.extractall(folder, filter="data")
    return time.time() - max(m.mtime for m in members)


def signs(roots: dict[str, Any], token: str, folder: Path) -> bool:
    """Whether a new leaf leads to the root that was active: by a handshake in memory."""
    leaf = ask("/v1/agent/connect/ca/leaf/opens", token)
    if "CertPEM" not in leaf:
        return False
    (folder / "leaf.pem").write_text(f"{leaf['CertPEM']}\n{leaf['PrivateKeyPEM']}")
    shows, checks = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    shows.load_cert_chain(folder / "leaf.pem")
    checks.check_hostname = False
    checks.load_verify_locations(cadata=next(root["RootCert"] for root in roots["Roots"] if root["Active"]))
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = checks.wrap_bio(back, there), shows.wrap_bio(there, back, server_side=True)
    for end in (client, server) * 4:
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLError:
            return False
        if end is client:
            return True
    return False


def came_up(agent: subprocess.Popen[bytes], is_ready: Callable[[], bool]) -> bool:
    try:
        wait_for(lambda: agent.poll() is not None or is_ready(), timeout_s=START_S, tolerate=(OSError, ValueError))
    except TimedOut:
        return False
    return agent.poll() is None


def compared(archive: Path, folder: Path, age_s: float, prefixes: tuple[str, ...]) -> list[str]:
    recorded, token = json.loads(beside(archive, "answers.json")), beside(archive, "token")
    expected = {question: answer for question, answer in recorded.items() if question.startswith(prefixes)}

    def differing() -> list[str]:
        return [
            f"{question[question.index('/') :]} differs"
            for question, answer in expected.items()
            if not holds(lasting(question, ask(question, token), age_s), lasting(question, answer, age_s))
        ]

    deadline = time.monotonic() + SYNC_S
    while (found := differing()) and time.monotonic() < deadline:
        time.sleep(0.5)
    if ROOTS in expected and not signs(expected[ROOTS], token, folder):
        found.append("the CA does not sign with its active root")
    if (login := beside(archive, "login.json")) and "SecretID" not in ask("/v1/acl/login", "", login.encode()):
        found.append("the login is refused")
    return found


def has_backups(archive: Path) -> bool:
    with tarfile.open(archive) as tar:
        return any(name.endswith(".backup") for name in tar.getnames())


def differences(command: list[str], archive: Path, *, from_backup: bool = False) -> list[str]:
    token = beside(archive, "token")
    with tempfile.TemporaryDirectory() as name, open(Path(name) / "log", "w+") as log:
        folder = Path(name)
        try:
            age_s = unpack(archive, folder)
        except (tarfile.TarError, EOFError, OSError, zlib.error) as error:
            return [f"cannot be unpacked: {error}"]
        data, flags, prefixes = folder / "data", [], ("",)
        restore_arguments = []
        if from_backup:
            newest, key_flag = max(data.glob("backups/*.backup")), f"-backup-key-file={data}/backup.key"
            if (data / "enrollment.json").exists():
                flags = ["-init", f"-restore={newest}", key_flag]
            else:
                restore_arguments = ["snapshot", "restore", key_flag, str(newest)]
            data, prefixes = folder / "new", ("/v1/kv", "/v1/config")
        (folder / "config.json").write_text(json.dumps(config(archive, data)))
        agent = subprocess.Popen(
            [*command, "agent", "-config-file", f"{folder}/config.json", *flags], stdout=log, stderr=subprocess.STDOUT
        )
        try:
            if not came_up(agent, lambda: ask("/v1/kv/?keys&consistent", token) != {"status": 500}):
                log.seek(0)
                return [f"did not open: {log.read()[-600:]}"]
            if restore_arguments:
                subprocess.run([*command, *restore_arguments], check=True, timeout=START_S)
            time.sleep(SETTLE_S)
            return compared(archive, folder, age_s, prefixes)
        except (OSError, ValueError) as error:
            return [f"stopped answering: {error}"]
        finally:
            agent.kill()
            agent.wait()


def name_of(archive: Path) -> str:
    return str(archive.relative_to(HERE))


@pytest.mark.parametrize("archive", ARCHIVES, ids=name_of)
def test_released_data_directory_loads_completely(archive):
    assert differences(list(OURS), archive) == []


@pytest.mark.parametrize("archive", list(filter(has_backups, ARCHIVES)), ids=name_of)
def test_released_backup_restores_same_data(archive):
    assert differences(list(OURS), archive, from_backup=True) == []
