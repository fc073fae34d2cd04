"""What is offered to Python programs. `python -m conformance.released.python_surface` records it at a release.

`python.json` lists the public members of the exported classes and of the objects that they hand out. A
parameter keeps its name, its position and its default's presence; a new one needs a default.
"""

from __future__ import annotations

import asyncio
import inspect
import json
from pathlib import Path

import pyconsul_agent
from pyconsul_agent import sync

HERE = Path(__file__).resolve().parent
Parameters = list[list[str]] | None


def parameters(thing: object) -> Parameters:
    """[name, kind, 'optional' or 'required'] of each, or None for what is not called."""
    if not (inspect.isfunction(thing) or inspect.isclass(thing)):
        return None
    try:
        found = inspect.signature(thing).parameters.values()
    except ValueError:
        return None
    return [
        [p.name, p.kind.name, "required" if p.default is p.empty and "VAR" not in p.kind.name else "optional"]
        for p in found
    ]


async def offered() -> dict[str, Parameters]:
    exported = {name: getattr(pyconsul_agent, name) for name in pyconsul_agent.__all__ if name[0] != "_"}
    exported |= {f"sync.{name}": getattr(sync, name) for name in sync.__all__}
    async with pyconsul_agent.Agent() as agent, pyconsul_agent.Consul(agent.url) as client:
        handed = {
            "Agent().kv": agent.kv,
            "Agent().service()": await agent.service("web", port=80),
            "Consul().kv": client.kv,
            "Consul().send()": await client.send("GET", "/v1/status/leader"),
            "Consul().lock()": client.lock("a"),
            "sync.Consul().kv": sync.Consul(agent.url).kv,
        }
    constructed = ("Agent", "Cluster", "Consul", "WebService", "sync.Agent", "sync.Consul")
    found = {name: parameters(exported[name]) for name in constructed}
    for name, kind in (exported | {name: type(thing) for name, thing in handed.items()}).items():
        found.setdefault(name, None)
        members = {*dir(kind), *getattr(kind, "__dataclass_fields__", ())} - set(dir(Exception))
        found |= {
            f"{name}.{member}": parameters(getattr(kind, member, None))
            for member in sorted(members)
            if member[0] != "_"
        }
    return found


def still_takes(old: Parameters, new: Parameters) -> bool:
    if old is None:
        return True
    if new is None:
        return False
    named = {p[0]: p for p in new}
    in_order = [p[0] for p in old if p[1].startswith("POSITIONAL")]
    return (
        all(p[0] in named and (p[2] == "required" or named[p[0]][2] == "optional") for p in old)
        and [p[0] for p in new if p[1].startswith("POSITIONAL")][: len(in_order)] == in_order
        and all(p[2] == "optional" for p in new if p[0] not in {q[0] for q in old})
    )


if __name__ == "__main__":
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(found)}" for name, found in asyncio.run(offered()).items())
    (HERE / "python.json").write_text("{\n" + lines + "\n}\n")
