/** What the agent has found wrong with itself and its cluster, causes first, each with what to do. */

import { route, to } from "../core/route.js";
import { h } from "../core/view.js";
import { count, sentence } from "../model/words.js";
import { withCode } from "../parts/code.js";
import { sinceView } from "../parts/since.js";

/** @typedef {import("../model/types.js").Finding} Finding */

export const DIAGNOSIS = "/v1/status/diagnosis";

/** The rest is folded, so that the services stay in sight. */
const SHOWN_MAX = 4;

/**
 * The findings of the latest answer, or as a sentence why there are none to show.
 * @param {import("../core/live.js").Live} diagnosis
 * @param {boolean} isHome whether the page shows the datacenter of the agent that serves it
 * @returns {{ findings: Finding[], unknown: string }}
 */
export function findingsOf({ data, error }, isHome) {
  const unknown = (/** @type {string} */ why) => ({
    findings: [],
    unknown: sentence(`The state of servers, certificates and disks is not known: ${why}`),
  });
  if (!isHome) return unknown(`only an agent in ${route().dc} can report it`);
  if (error) return unknown(error.trouble === "denied" ? "it needs agent:read for this agent" : error.message);
  return { findings: data?.Findings ?? [], unknown: "" };
}

/**
 * The problems that neither a failing check nor a service shows, such as absent machines and gateways.
 * @param {import("../model/types.js").Problem[]} problems
 * @returns {Finding[]}
 */
export function asFindings(problems) {
  return problems
    .filter((problem) => !problem.HasChecks && problem.Kind !== "service")
    .map(({ Kind, Severity, Summary, Details, Action }) => ({
      Kind,
      Severity,
      Node: "",
      Summary: [Summary, ...Details].join(" "),
      Since: "",
      Action,
    }));
}

/** @param {Finding[]} findings @param {string} [title] */
export function agentFindingsView(findings, title = "The cluster") {
  return (
    findings.length > 0 &&
    h(
      "section",
      { class: "agent-findings", "aria-labelledby": "cluster", key: "agent-findings" },
      h("h2", { id: "cluster" }, title),
      h("ul", null, findings.slice(0, SHOWN_MAX).map(findingLine)),
      findings.length > SHOWN_MAX &&
        h(
          "details",
          null,
          h("summary", null, count(findings.length - SHOWN_MAX, "more finding")),
          h("ul", null, findings.slice(SHOWN_MAX).map(findingLine)),
        ),
    )
  );
}

/** @param {Finding} finding */
function findingLine({ Severity, Node, Summary, Since, Action }) {
  const at = Date.parse(Since);
  return h(
    "li",
    { class: `trouble ${Severity}` },
    h(
      "div",
      null,
      Node && h("a", { href: to("nodes", Node, "health-checks") }, Node),
      h("span", { class: `word ${Severity}` }, Severity),
      at > 0 && sinceView({ at, isExact: true, isFlapping: false }),
    ),
    h("p", null, withCode(Summary)),
    adviceView(Action),
  );
}

/** What to do, with its commands as code. @param {string | undefined} action */
export function adviceView(action) {
  return action && h("p", { class: "related" }, withCode(action));
}
