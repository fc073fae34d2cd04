"""Random changes to an agent's own services and checks over time: requests, files, reloads and a restart.

No probe runs and no TTL expires, because two real agents would do so at different times. For the same reason there are
no aliases, which Consul updates up to a minute late. `tests/sim/checks` covers these in virtual time.
"""

from __future__ import annotations

from collections.abc import Sequence

from conformance.differences.messages import OVERRIDE, RELOAD, RESTART, Json, Request
from conformance.differences.state_writes import StateWriter

NEVER = "9000h"
"""A check interval so long that no check runs during a seed."""
OWN_SERVICES = ("web", "db")
OWN_CHECKS = ("c1", "c2")
OVERRIDDEN_TAG = "overridden"


class LocalWriter(StateWriter):
    """Generates the steps of the `local` family. Definitions use the keys that both files and requests accept."""

    def __init__(self, seed: int, family: str) -> None:
        super().__init__(seed, family)
        self._check_ids = [OWN_CHECKS[0]]
        """The IDs in the definitions so far, so that most reports reach a check."""
        self._file: Json = {"services": [], "checks": []}

    def local_sequence(self, names: Sequence[str], length: int) -> list[Request]:
        """Return steps from the named methods. A restart takes seconds, so there is only one, near the end."""
        restart_index = length - self.one(1, 3, 5)
        steps = [self.own_service()]
        while len(steps) < length:
            if len(steps) == restart_index:
                steps.append(Request(RESTART, "agent", self._edit_file()))
            elif self.random.random() < 0.12:
                steps.append(self.one(*(step for step in steps if step.method == "PUT")))
            else:
                steps.append(getattr(self, self.one(*names))())
        return steps

    def _check_definition(self) -> Json:
        duration = self.one(NEVER, "9001h")
        check = {"ttl": duration} if self.random.random() < 0.8 else {"tcp": "<self>:8500", "interval": duration}
        return check | self.some(0.3, status=self.one("passing", "passing", "warning", "critical"), notes="note")

    def _service_definition(self, name: str) -> Json:
        service = {"name": name, "port": self.one(80, 80, 81)}
        service |= self.some(0.6, tags=[self.one("v1", "v2")], enable_tag_override=True)
        service |= self.some(0.15, meta={"v": "1"}, address="<self>", weights={"passing": 5, "warning": 1})
        checks = [self._check_definition() for _ in range(self.one(0, 1, 1, 1, 2))]
        if len(checks) == 1:
            self._check_ids.append(f"service:{name}")
            service["check"] = checks[0]
        elif checks:
            self._check_ids += [f"service:{name}:1", f"service:{name}:2"]
            service |= self.one({"checks": checks}, {"checks": checks}, {"check": checks[0], "checks": checks[1:]})
        return service

    def _named_check(self, name: str, services: Sequence[str]) -> Json:
        """Return a check that usually belongs to the node if it is `c1`, and to `web` otherwise."""
        self._check_ids.append(name)
        owner = "" if name == OWN_CHECKS[0] else "web"
        if self.random.random() < 0.1:
            owner = self.one("", *OWN_SERVICES)
        return {"name": name, "service_id": owner if owner in services else ""} | self._check_definition()

    def _edit_file(self) -> Json:
        """Keep the file, or replace its checks, or replace all of it."""
        draw = self.random.random()
        if draw < 0.3:
            return self._file
        services = self._file["services"]
        if draw > 0.5:
            services = [self._service_definition(name) for name in self.few(OWN_SERVICES)]
        names = [service["name"] for service in services]
        self._file = {"services": services, "checks": [self._named_check(name, names) for name in self.few(OWN_CHECKS)]}
        return self._file

    def reload(self) -> Request:
        return Request(RELOAD, "/v1/agent/reload", self._edit_file())

    def own_service(self) -> Request:
        path = "/v1/agent/service/register" + self.one("", "", "?replace-existing-checks")
        return Request("PUT", path, self._service_definition(self.one("web", *OWN_SERVICES)))

    def own_check(self) -> Request:
        return Request("PUT", "/v1/agent/check/register", self._named_check(self.one(*OWN_CHECKS), OWN_SERVICES))

    def own_removal(self) -> Request:
        kind, name = self.one(("service", self.one(*OWN_SERVICES)), ("check", self.one(*self._check_ids)))
        return Request("PUT", f"/v1/agent/{kind}/deregister/{name}")

    def ttl_report(self) -> Request:
        """Report a status. Each output is unique, so that a check shows which report it has."""
        check_id = self.one(*self._check_ids[-5:])
        output = self.new("report").strip("<>")
        if self.random.random() < 0.3:
            body = {"Status": self.one("passing", "warning", "critical"), "Output": output}
            return Request("PUT", f"/v1/agent/check/update/{check_id}", body)
        return Request("PUT", f"/v1/agent/check/{self.one('pass', 'pass', 'warn', 'fail')}/{check_id}?note={output}")

    def maintenance(self) -> Request:
        route = self.one("maintenance", f"service/maintenance/{self.one(*OWN_SERVICES)}")
        return Request("PUT", f"/v1/agent/{route}?enable={self.one('true', 'true&reason=work', 'false', 'false')}")

    def override(self) -> Request:
        return Request(OVERRIDE, self.one(*OWN_SERVICES), [OVERRIDDEN_TAG])
