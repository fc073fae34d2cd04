/** The checks of nodes without an agent: who runs each and when it last ran, or that nobody does. */

import { memo } from "../core/page.js";
import { h } from "../core/view.js";
import { idOf } from "../model/journal.js";
import { count, sentence } from "../model/words.js";
import { timeView } from "./since.js";

/**
 * @typedef {import("../model/types.js").Check} Check
 * @typedef {import("../model/types.js").Run} Run
 */

export class Runs {
  /** @type {import("../core/live.js").Live | undefined} */
  #source;
  #byCheck = memo((/** @type {Run[]} */ all) => new Map(all.map((run) => [idOf(run), run])));
  #page;
  #which;

  /** @param {import("../core/page.js").Page} page @param {string} which `node=…` or `filter=…` */
  constructor(page, which) {
    this.#page = page;
    this.#which = which;
  }

  /** Asked for only when a page has such a check. */
  get #asked() {
    return (this.#source ??= this.#page.watch(`/v1/health/external?${this.#which}`, { every: 15_000 }));
  }

  /** @returns {Run[]} */
  get #all() {
    return this.#asked.error ? [] : (this.#asked.data ?? []);
  }

  /** @param {Check} check */
  #of(check) {
    return this.#byCheck(this.#all).get(idOf(check));
  }

  /** Whether all of these pass, but one only because nobody runs it, or that could not be read. @param {Check[]} checks of one node */
  isUnknown(checks) {
    const isUnattended = (/** @type {Check} */ check) =>
      this.#asked.hasFailed ? Boolean(targetOf(check)) : this.#of(check)?.State === "unattended";
    return (
      checks.every((check) => check.Status === "passing" && check.CheckID !== "serfHealth") && checks.some(isUnattended)
    );
  }

  /** @param {Check} check */
  checkView(check) {
    const { error } = this.#asked;
    if (error)
      return (
        targetOf(check) && h("p", { class: "soft" }, sentence(`The agent that runs it is not known: ${error.message}`))
      );
    const run = this.#of(check);
    if (!run) return null;
    const last = run.LastRun && ["Last run at ", timeView(Date.parse(run.LastRun)), ` by ${run.LastRunBy}.`];
    if (run.State === "unattended")
      return h("p", null, h("b", { class: "problem" }, sentence(`No agent runs this check: ${run.Reason}`)), " ", last);
    const present =
      run.State === "unknown"
        ? `${run.Agent} has not reported a run. `
        : run.Agent !== run.LastRunBy && `${run.Agent} runs it. `;
    return h("p", { class: "soft" }, present, last);
  }

  /** For the head of a node's checks. */
  nodeView() {
    const idle = this.#all.filter((run) => run.State === "unattended").length;
    return h(
      "p",
      { class: idle ? "problem" : "soft" },
      "This node has no agent.",
      idle > 0 && ` ${count(idle, "check")} on it and its services may be out of date.`,
    );
  }
}

/** What a check of the catalog asks; empty if it has no definition. @param {Check} check */
export function targetOf({ Definition: { HTTP, TCP, GRPC, UDP, H2PING } = {} }) {
  return HTTP || TCP || GRPC || UDP || H2PING || "";
}

/** In the place of a health column. */
export function unknownMark() {
  return h("b", { "aria-hidden": "true" }, "?");
}

/** In the place of “passing”. @param {string} [text] */
export function unknownWord(text = "unknown") {
  return h("span", { class: "word unknown" }, text);
}
