/** What the agent has found wrong with itself and its cluster, causes first, each with what to do. */

import { route, to } from "../core/route.js";
import { h } from "../core/view.js";
import { sentence } from "../model/words.js";
import { sinceView } from "../parts/since.js";

/** @typedef {import("../model/types.js").Finding} Finding */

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
  if (!isHome) return unknown(`only an agent of ${route().dc} can tell it`);
  if (error) return unknown(error.trouble === "denied" ? "it needs agent:read for this agent" : error.message);
  return { findings: data?.Findings ?? [], unknown: "" };
}

/** @param {Finding[]} findings */
export function agentFindingsView(findings) {
  return (
    findings.length > 0 &&
    h(
      "section",
      { class: "agent-findings", "aria-labelledby": "cluster", key: "agent-findings" },
      h("h2", { id: "cluster" }, "The cluster"),
      h("ul", null, findings.map(findingLine)),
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
    h("p", null, Summary),
    Action && h("p", { class: "related" }, Action),
  );
}
