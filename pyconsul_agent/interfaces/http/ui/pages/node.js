/** One node: its checks and services, how far the others are, and who holds locks from here. */

import { url } from "../core/api.js";
import { go, to } from "../core/route.js";
import { h } from "../core/view.js";
import { oncePerMachine } from "../model/absences.js";
import { byUrgency } from "../model/catalog.js";
import { distancesFrom } from "../model/distance.js";
import { fleetOf, SUMMARY, withSidecar } from "../model/fleet.js";
import { healthOf, instanceHealth, tally, WORST_FIRST } from "../model/health.js";
import { Journal } from "../model/journal.js";
import { ownerOf, removeNode } from "../model/manage.js";
import { MEMBERS, releaseOf } from "../model/members.js";
import { knownProblems } from "../model/problems.js";
import { may } from "../model/rights.js";
import { isHome, SELF } from "../model/self.js";
import { count } from "../model/words.js";
import { checkView, healthWord, instanceWord } from "../parts/check.js";
import { healthColumns } from "../parts/health-columns.js";
import { copyable } from "../parts/copy.js";
import { confirmed } from "../parts/dialog.js";
import { distanceChart } from "../parts/distance-chart.js";
import { maintenanceButton } from "../parts/maintenance.js";
import { attempt } from "../parts/notice.js";
import { pageHead } from "../parts/page-head.js";
import { Runs, unknownMark, unknownWord } from "../parts/runs.js";
import { sessionLines } from "../parts/sessions.js";
import { sinceView } from "../parts/since.js";
import { hiddenNote, notKnown, whenFound, whenThere } from "../parts/states.js";
import { timelineView } from "../parts/timeline.js";
import { agentFindingsView, asFindings, DIAGNOSIS } from "./agent-findings.js";

/**
 * @typedef {import("../model/types.js").Member} Member
 * @typedef {import("../model/types.js").NodeDump} NodeDump
 */

/** @type {import("../core/page.js").PageMaker} */
export function nodePage(page) {
  const [name] = page.route.rest;
  page.title = name;
  const node = page.watch(url`/v1/internal/ui/node/${name}`);
  const coordinates = page.watch("/v1/coordinate/nodes", { every: 15_000 });
  const sessions = page.watch(url`/v1/session/node/${name}`, { every: 5000 });
  const agent = page.watch(SELF, { every: 600_000 });
  const summary = page.watch(SUMMARY);
  const members = page.watch(MEMBERS, { every: 60_000 });
  const journal = new Journal(page, node, `node=${encodeURIComponent(name)}`);
  const range = page.choices({ span: "" });
  const ofNode = new Runs(page, `node=${encodeURIComponent(name)}`);

  const diagnosis = page.watch(DIAGNOSIS, { every: 5000 });

  /** What an alert about this machine says, unless its checks show that. The machine may have left the catalog. */
  const reported = () => {
    /** @type {import("../model/types.js").Finding[]} */
    const all = (isHome(agent.data) && !diagnosis.error && diagnosis.data?.Findings) || [];
    const { findings, problems } = oncePerMachine(
      all.filter((finding) => finding.Node === name),
      knownProblems().filter((problem) => problem.Kind === "node" && problem.Name === name),
      fleetOf(summary),
    );
    return agentFindingsView([...findings, ...asFindings(problems)], "What is wrong");
  };

  const up = { href: to("nodes"), label: "Nodes" };
  const whileMissing = () => [pageHead({ up, title: name }), reported(), whenThere(node, () => null)];
  return () => [
    node.data === null
      ? whileMissing()
      : whenFound(
          node,
          { up, title: name },
          () => {
            /** @type {NodeDump} */
            const { Checks, Services, Address, Meta, ID } = node.data;
            const own = Checks.filter((check) => !check.ServiceID).sort(byUrgency);
            const health = instanceHealth(own);
            const owner = ownerOf(name, Checks, agent.data);
            const runs = owner === "external" ? ofNode : undefined;
            const member =
              isHome(agent.data) && members.data?.find((/** @type {Member} */ candidate) => candidate.Name === name);
            return [
              pageHead({
                up,
                title: name,
                about: h(
                  "span",
                  { class: "health-line" },
                  runs?.isUnknown(own) ? unknownWord() : healthWord(health),
                  copyable(Address, "the address"),
                  member && releaseOf(member),
                ),
                actions: may("node", name) && [
                  maintenanceButton({ node: name, address: Address }, owner, own),
                  health === "critical" &&
                    owner !== "own" &&
                    (owner !== "elsewhere" || may("operator")) &&
                    h(
                      "button",
                      {
                        type: "button",
                        key: "remove",
                        class: "danger",
                        onclick: () => void forget(name, owner, Services.length),
                      },
                      "Remove this node",
                    ),
                ],
              }),
              reported(),
              !fleetOf(summary).seesAllServices && hiddenNote("services"),
              h(
                "div",
                { class: "with-side", key: "body" },
                h(
                  "div",
                  { class: "sections" },
                  h(
                    "section",
                    { "aria-labelledby": "checks" },
                    h("h2", { id: "checks" }, "Health checks"),
                    runs?.nodeView(),
                    own.length
                      ? h(
                          "ul",
                          { class: "checks" },
                          own.map((check) => checkView(check, journal, { runs })),
                        )
                      : h("p", { class: "soft" }, "This node has no checks of its own."),
                  ),
                  timelineView({ journal, checks: fleetOf(summary).marked(Checks), range }),
                  servicesView(node.data, fleetOf(summary), journal, runs),
                ),
                h(
                  "aside",
                  null,
                  distanceView(name, coordinates),
                  h(
                    "section",
                    { "aria-labelledby": "sessions" },
                    h("h2", { id: "sessions" }, "Lock sessions"),
                    sessionLines(sessions),
                  ),
                  Boolean(ID || Object.values(Meta ?? {}).some(Boolean)) &&
                    h(
                      "section",
                      { "aria-labelledby": "meta" },
                      h("h2", { id: "meta" }, "About"),
                      h(
                        "dl",
                        { class: "facts tight" },
                        Object.entries(Meta ?? {})
                          .filter(([, value]) => value)
                          .map(([key, value]) => [h("dt", { key }, key), h("dd", { key: `${key} value` }, value)]),
                        ID && [h("dt", null, "ID"), h("dd", null, h("code", null, ID))],
                      ),
                    ),
                ),
              ),
            ];
          },
          agent,
        ),
  ];
}

/** @param {NodeDump} node @param {import("../model/fleet.js").Fleet} fleet @param {Journal} journal @param {Runs} [runs] */
function servicesView(node, fleet, journal, runs) {
  const rows = node.Services.map((service) => {
    const checks = withSidecar(
      fleet,
      node.Node,
      service,
      node.Checks.filter((check) => !check.ServiceID || check.ServiceID === service.ID),
    );
    return { service, checks, health: instanceHealth(checks) };
  }).sort(
    (one, other) =>
      WORST_FIRST.indexOf(one.health) - WORST_FIRST.indexOf(other.health) ||
      one.service.ID.localeCompare(other.service.ID),
  );
  return h(
    "section",
    { "aria-labelledby": "services" },
    h("h2", { id: "services" }, count(rows.length, "service")),
    h(
      "ul",
      { class: "lines" },
      rows.map(({ service, checks, health }) =>
        h(
          "li",
          { key: service.ID },
          runs?.isUnknown(checks) ? unknownMark() : healthColumns(tally([health]), { isQuiet: true }),
          h(
            "a",
            { href: to("services", service.Service, "instances", node.Node, service.ID, "health-checks") },
            service.Service,
          ),
          h("span", { class: "soft" }, service.ID === service.Service ? "" : service.ID),
          h("code", null, service.Port ? `:${service.Port}` : ""),
          sinceView(journal.sinceFirst(checks.filter((check) => health !== "passing" && healthOf(check) === health))),
          runs?.isUnknown(checks) ? unknownWord() : instanceWord(checks),
        ),
      ),
    ),
  );
}

/** @param {string} name @param {import("../core/live.js").Live} coordinates */
function distanceView(name, coordinates) {
  const all = distancesFrom(name, coordinates.data ?? []);
  const none = h("p", { class: "soft" }, "Not known yet: it takes a few minutes of gossip.");
  return h(
    "section",
    { "aria-labelledby": "distance" },
    h("h2", { id: "distance" }, "Round trip to other nodes"),
    all.length ? distanceChart(all) : coordinates.data ? none : notKnown(coordinates),
  );
}

/** @param {string} name @param {import("../model/manage.js").Owner} owner @param {number} services */
async function forget(name, owner, services) {
  const isSure = await confirmed({
    title: `Remove ${name}?`,
    text: h(
      "p",
      null,
      `The node leaves the catalog, with ${count(services, "service")} and all checks. If its agent is still running, it returns automatically.`,
    ),
    action: "Remove the node",
    typed: services > 0 ? name : "",
  });
  if (isSure && (await attempt(() => removeNode(name, owner), `${name} was removed`))) go(to("nodes"));
}
