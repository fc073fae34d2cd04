/** A service between those that call it and those that it calls, with their health and what intentions say. */

import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { count } from "../model/words.js";
import { healthLine } from "../parts/health-columns.js";
import { DENIED, neighborName } from "../parts/mesh.js";
import { sinceView } from "../parts/since.js";
import { empty, hiddenNote, loading } from "../parts/states.js";

/**
 * @typedef {import("../model/mesh.js").Neighbor} Neighbor
 * @typedef {import("../model/journal.js").Journal} Journal
 */

const SIDE_MAX = 40;
/** Of one row in a drawing of edges, which is stretched to the height of the rows. */
const ROW = 100;
const VERDICTS = { allowed: "", denied: DENIED, partly: "allowed for some requests", unknown: "intention not known" };

/** @param {Neighbor} self @param {import("../model/mesh.js").Mesh} mesh @param {Journal} journal */
export function topologyView(self, { isLoading, error, isFiltered, upstreams, downstreams }, journal) {
  if (isLoading) return loading();
  const rows = Math.min(SIDE_MAX, Math.max(1, upstreams.length, downstreams.length));
  const beyond = Math.max(0, upstreams.length - SIDE_MAX) + Math.max(0, downstreams.length - SIDE_MAX);
  const side = (/** @type {string} */ title, /** @type {Neighbor[]} */ all, /** @type {string} */ none) =>
    h(
      "section",
      { "aria-labelledby": title },
      h("h2", { id: title }, title),
      all.length
        ? h(
            "ul",
            null,
            all.slice(0, SIDE_MAX).map((neighbor) => card(neighbor, journal)),
          )
        : h("p", { class: "soft" }, none),
    );
  return [
    isFiltered && hiddenNote("neighbors"),
    upstreams.length || downstreams.length
      ? h(
          "div",
          { class: "graph", key: "graph", style: { "--rows": rows } },
          side("Downstreams", downstreams, "None known."),
          edges(downstreams.slice(0, SIDE_MAX), rows, true),
          h(
            "section",
            { "aria-labelledby": "self" },
            h("h2", { id: "self" }, "This service"),
            h("ul", null, card(self, journal)),
          ),
          edges(upstreams.slice(0, SIDE_MAX), rows, false),
          side("Upstreams", upstreams, "None known."),
        )
      : empty(
          "No neighbors are known",
          "The graph shows the upstreams of proxies in the mesh. Calls by DNS or address are not seen.",
        ),
    beyond > 0 && h("p", { class: "soft" }, `${count(beyond, "more neighbor")} not drawn.`),
    error &&
      h(
        "p",
        { class: "soft" },
        `Only declared upstreams are shown. The servers returned no topology: ${error.message}`,
      ),
  ];
}

/** @param {Neighbor} neighbor @param {Journal} journal */
function card(neighbor, journal) {
  const { key, service, note, verdict, isAbsent, isPossible } = neighbor;
  return h(
    "li",
    { key, class: `card ${isAbsent ? "critical" : (service?.health ?? "")}` },
    neighborName(neighbor, "topology"),
    service ? healthLine(service.tally) : h("span", { class: isAbsent ? "word critical" : "soft" }, note),
    service && sinceView(journal.sinceOf(service)),
    verdict === "denied" || verdict === "partly"
      ? h("a", { class: `verdict ${verdict}`, href: to("intentions") }, VERDICTS[verdict])
      : (isPossible || verdict === "unknown") &&
          h("span", { class: "verdict" }, isPossible ? "possible via a transparent proxy" : VERDICTS[verdict]),
  );
}

/**
 * Arrows from the left to the right. A denied one is dashed and ends at a bar.
 * @param {Neighbor[]} all
 * @param {number} rows
 * @param {boolean} isInward whether they lead to the service in the middle, which stands in the first row
 */
function edges(all, rows, isInward) {
  const drawn = all.map(({ verdict }, row) => {
    const [outer, inner] = [row * ROW + ROW / 2, ROW / 2 + (all.length > 1 ? (row / (all.length - 1) - 0.5) * 44 : 0)];
    const [from, end] = isInward ? [outer, inner] : [inner, outer];
    const head = verdict === "denied" ? `M94 ${end - 8}v16` : `M91 ${end - 4}l7 4l-7 4`;
    return h(
      "g",
      { class: verdict },
      h("path", { class: "edge", d: `M0 ${from}C50 ${from} 45 ${end} ${verdict === "denied" ? 94 : 98} ${end}` }),
      h("path", { d: head }),
    );
  });
  return h("svg", { viewBox: `0 0 100 ${rows * ROW}`, preserveAspectRatio: "none", "aria-hidden": "true" }, drawn);
}
