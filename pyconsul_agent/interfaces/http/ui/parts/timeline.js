/** The past of a service or a node: one lane for each check that has failed, and the changes in words. */

import { h } from "../core/view.js";
import { healthOf } from "../model/health.js";
import { flappingOf, healthAfter, idOf, withStandbys } from "../model/journal.js";
import { count, moment, shortID } from "../model/words.js";
import { actorView, detailsView, momentLink, subjectView, whatHappened } from "./change.js";
import { choices } from "./page-head.js";
import { flappingTag, timeView } from "./since.js";
import { loading } from "./states.js";

/**
 * @typedef {import("../model/journal.js").Row} Row
 * @typedef {import("../model/types.js").Check} Check
 * @typedef {[{ span: string }, (change: { span: string }) => void]} Range see `Page.choices`; empty for one that fits
 * @typedef {{ id: string, label: string, detail: string, from: number, first: string, rows: Row[] }} Lane
 *   `first`: its health at `from`, where its past begins; empty if it was not there
 */

const SPANS = [
  { value: "600", label: "10 min" },
  { value: "3600", label: "1 hour" },
  { value: "86400", label: "1 day" },
  { value: "all", label: "All" },
];
const LANES_MAX = 30;
const EVENTS_MAX = 30;
const WIDTH = 1000;

/**
 * @param {{ journal: import("../model/journal.js").Journal, checks: Check[], nodes?: Set<string>,
 *   isRelated?: (row: Row) => boolean, range: Range }} options `checks` as they are now;
 *   `isRelated` chooses changes of `nodes` beyond the journal's subject
 */
export function timelineView({ journal, checks, nodes = new Set(), isRelated = () => false, range: [wanted, want] }) {
  const { own, recent, unknown } = journal;
  const section = (/** @type {import("../core/view.js").Child[]} */ ...content) =>
    h("section", { class: "timeline", "aria-labelledby": "timeline", key: "timeline" }, content);
  const title = h("h2", { id: "timeline" }, "Timeline");
  if (!own || !recent)
    return section(title, unknown ? h("p", { class: "soft" }, `The history is not known. ${unknown}`) : loading());
  const ofNodes = new Map([...nodes].map((node) => [node, journal.ofNode(node) ?? recent]));
  const related = [...ofNodes].flatMap(([node, answer]) =>
    answer.rows.filter((row) => row.Node === node && isRelated(row) && !own.byCheck.has(idOf(row))),
  );
  const rows = withStandbys(
    [...own.rows, ...related].sort((one, other) => one.Index - other.Index),
    checks,
  );
  const lanes = lanesOf(rows, checks, (id, node) =>
    own.byCheck.has(id) ? own.from : Math.max(own.from, ofNodes.get(node)?.from ?? 0),
  );
  // Of some nodes less may be known than of the subject itself.
  const short = [...ofNodes.values()].filter((answer) => answer.from > own.from);
  const from = Math.max(own.from, ...short.map((answer) => answer.from));
  const end = Math.max(Date.now(), rows.at(-1)?.at ?? 0);
  const span = SPANS.some(({ value }) => value === wanted.span) ? wanted.span : fittingSpan(lanes, own.from, end);
  const start = span !== "all" ? end - Number(span) * 1000 : Math.min(own.from, end - 1000);
  return section(
    h(
      "div",
      { class: "split" },
      title,
      lanes.length > 0 && choices("Time range", SPANS, span, (chosen) => want({ span: chosen })),
    ),
    lanes.length
      ? [
          h(
            "ul",
            { class: "lanes" },
            lanes.slice(0, LANES_MAX).map((lane) => laneView(lane, start, end)),
          ),
          axis(start, end),
        ]
      : !journal.isLoading && h("p", { class: "calm" }, "No check has failed since ", timeView(from), "."),
    h(
      "p",
      { class: "soft" },
      lanes.length > LANES_MAX && `${count(lanes.length - LANES_MAX, "more check")} not drawn. `,
      "Known back to ",
      timeView(own.from),
      short.length > 0 && [`; the checks of ${count(short.length, "node")} only back to `, timeView(from)],
      ".",
    ),
    changesList(rows, EVENTS_MAX),
  );
}

/** The shortest span that shows the last change of every lane. @param {Lane[]} lanes @param {number} from @param {number} end */
function fittingSpan(lanes, from, end) {
  const oldest = Math.min(...lanes.map((lane) => lane.rows.at(-1)?.at ?? from));
  return (
    SPANS.find(({ value }) => end - Number(value) * 1000 < oldest && end - Number(value) * 1000 > from)?.value ?? "all"
  );
}

/** Those that fail now first. @param {Row[]} rows @param {Check[]} checks @param {(id: string, node: string) => number} fromOf */
function lanesOf(rows, checks, fromOf) {
  const now = new Map(checks.map((check) => [idOf(check), check]));
  const changed = Map.groupBy(
    rows.filter((row) => row.Kind === "check"),
    idOf,
  );
  const failing = checks.filter((check) => check.Status !== "passing").map(idOf);
  const failed = [...changed].filter(([, all]) => all.some((row) => isBad(row.Status) || isBad(row.PreviousStatus)));
  return [...new Set([...failing, ...failed.map(([id]) => id).reverse()])].map((id) => {
    const own = changed.get(id) ?? [];
    const check = now.get(id);
    const { Node = "", CheckID = "", ServiceID } = check ?? own[0];
    const Status = own.length ? own[0].PreviousStatus : check?.Status;
    return {
      id,
      label: ServiceID ? `${shortID(ServiceID)} on ${Node}` : `Node ${Node}`,
      detail: check?.Name || CheckID,
      from: fromOf(id, Node),
      first: Status ? healthOf({ CheckID, Status, isStandby: !own.length && check?.isStandby }) : "",
      rows: own,
    };
  });
}

/** @param {string | undefined} status */
function isBad(status) {
  return status === "critical" || status === "warning";
}

/** @param {Lane} lane @param {number} start @param {number} end */
function laneView(lane, start, end) {
  const x = (/** @type {number} */ at) => Math.max(0, ((at - start) / (end - start)) * WIDTH);
  const bar = (/** @type {string} */ kind, /** @type {number} */ from, /** @type {number} */ until) => {
    // A failure of a second within a day still shows.
    const width = Math.max(kind === "passing" ? 0 : 3, x(until) - x(from));
    const title = h("title", null, `${kind} from ${moment(from)} to ${moment(until)}`);
    return kind && until >= start && h("rect", { class: kind, x: Math.min(x(from), WIDTH - width), width }, title);
  };
  const steps = [
    { at: lane.from, health: lane.first },
    ...lane.rows.map((row) => ({ at: row.at, health: healthAfter(row) })),
  ];
  const flapping = flappingOf(lane.rows).filter((stretch) => stretch.to >= start);
  const changes = count(lane.rows.filter((row) => row.at >= start).length, "change");
  return h(
    "li",
    { key: lane.id },
    h(
      "div",
      null,
      h("b", null, lane.label),
      h("small", { class: "soft" }, lane.detail, " ", flapping.length > 0 && flappingTag()),
    ),
    h(
      "svg",
      {
        viewBox: `0 0 ${WIDTH} 28`,
        preserveAspectRatio: "none",
        role: "img",
        "aria-label": `${changes}, now ${steps.at(-1)?.health || "removed"}`,
      },
      steps.map(({ at, health }, number) => bar(health, at, steps[number + 1]?.at ?? end)),
      flapping.map((stretch) => bar("flapping", stretch.from, stretch.to)),
    ),
  );
}

/** @param {number} start @param {number} end */
export function axis(start, end) {
  return h(
    "div",
    { class: "time-axis", "aria-hidden": "true" },
    [moment(start), moment((start + end) / 2), "now"].map((text) => h("span", null, text)),
  );
}

/**
 * The latest changes in words, the newest first.
 * @param {Row[]} rows oldest first
 * @param {number} most
 * @param {{ isBrief?: boolean }} [options] brief: a check's changes in a row are one line
 */
export function changesList(rows, most, { isBrief = false } = {}) {
  /** @type {{ row: Row, times: number }[]} */
  const lines = [];
  for (const row of rows.toReversed()) {
    const last = lines.at(-1);
    if (row.Kind === "check" && !isBad(row.Status) && !isBad(row.PreviousStatus)) continue;
    if (isBrief && last && idOf(last.row) === idOf(row)) last.times += 1;
    else if (lines.push({ row, times: 1 }) > most) break;
  }
  if (!lines.length) return null;
  return h(
    "ol",
    { class: "changes" },
    lines
      .slice(0, most)
      .map(({ row, times }) =>
        h(
          "li",
          { key: `${row.Index} ${row.Kind} ${idOf(row)} ${row.ServiceID}` },
          momentLink(row.at),
          h(
            "span",
            null,
            subjectView(row),
            ": ",
            whatHappened(row),
            times > 1 && h("span", { class: "soft" }, `, the last of ${times} changes`),
            !isBrief && [" ", actorView(row), detailsView(row)],
          ),
        ),
      ),
  );
}
