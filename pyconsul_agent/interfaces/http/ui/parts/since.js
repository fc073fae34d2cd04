/** Since when something is as it is, and what the page cannot know. */

import { h } from "../core/view.js";
import { FLAPPING } from "../model/journal.js";
import { duration, moment } from "../model/words.js";

/** @param {number} at in milliseconds @param {string} [text] */
export function timeView(at, text = moment(at)) {
  return h("time", { datetime: new Date(at).toISOString(), title: new Date(at).toString() }, text);
}

/** @param {import("../model/journal.js").Since | null | undefined} since */
export function sinceView(since) {
  if (!since) return null;
  const long = duration(Math.max(0, Date.now() - since.at) / 1000);
  return h(
    "span",
    { class: "since" },
    since.isFlapping && flappingTag(),
    h(
      "span",
      null,
      since.isExact ? "since " : "since before ",
      timeView(since.at),
      ` (${since.isExact ? "" : "over "}${long})`,
    ),
  );
}

export function flappingTag() {
  const title = `${FLAPPING.changes} or more status changes within ${duration(FLAPPING.withinMs / 1000)}`;
  return h("b", { class: "tag flapping", title }, "flapping");
}

/** @param {import("../model/journal.js").Journal} journal */
export function unknownTimes({ unknown }) {
  return unknown && h("p", { class: "soft unknown", key: "unknown" }, `The start time is not known. ${unknown}`);
}
