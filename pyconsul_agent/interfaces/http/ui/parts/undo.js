/** The ways back: a tree of keys or a config entry as it was. Each shows what it will change, and changes only that. */

import { ask, put, remove, url } from "../core/api.js";
import { refresh } from "../core/live.js";
import { h } from "../core/view.js";
import { contentOf } from "../model/content.js";
import { readCurrent } from "../model/current.js";
import { CHANGES, changesPath } from "../model/journal.js";
import { count, listed, moment, number, sentence } from "../model/words.js";
import { confirmed } from "./dialog.js";
import { diffView } from "./diff.js";
import { notice } from "./notice.js";

/**
 * @typedef {import("../model/journal.js").Row} Row
 * @typedef {import("../model/types.js").ConfigEntry} ConfigEntry
 * @typedef {import("../model/types.js").Rollback} Rollback
 */

const KEYS_MAX = 200;
const STEPS = { create: "brought back", update: "set back", delete: "deleted" };

/** Makes the keys under a prefix what they were before a commit. @param {string} prefix @param {Row} row of that commit */
export async function rollBackTree(prefix, { Index, at }) {
  const path = `${CHANGES}/rollback?${new URLSearchParams({ prefix, index: String(Index - 1) })}`;
  /** @type {Rollback} */
  const plan = (await ask(`${path}&dry-run`, { method: "PUT" })).data;
  const name = prefix || "the whole store";
  const isPossible = !plan.Reason && plan.Steps.length > 0;
  const isRewind = isPossible && plan.Rewound.length > 0;
  const isSure = await confirmed({
    title: plan.Reason ? `Cannot roll ${name} back` : `Roll ${name} back to before ${moment(at)}?`,
    text: planView(plan),
    action: isPossible ? `Roll back ${count(plan.Steps.length, "key")}` : "",
    isReview: !isRewind && plan.Steps.every((step) => step.Action === "create"),
    // The page chose the prefix, so the user has not yet named the program's state.
    typed: isRewind ? prefix : "",
  });
  if (!isSure) return;
  /** @type {Rollback} */
  const { Done, Reason } = await put(`${path}&cas=${plan.Index}`);
  notice(Done ? `Rolled back: ${name}` : sentence(`Nothing was rolled back: ${Reason}`), { isBad: !Done });
  refresh(CHANGES);
}

/** @param {Rollback} plan */
function planView({ Reason, Steps, Locked, Missing, Skipped, Rewound }) {
  if (Reason)
    return [h("p", { class: "problem" }, sentence(Reason)), keysView(Missing.map((key) => [key, "value not kept"]))];
  const amounts = Object.entries(STEPS).map(([action, word]) => {
    const amount = Steps.filter((step) => step.Action === action).length;
    return amount && `${count(amount, "key")} will be ${word}`;
  });
  return [
    h(
      "p",
      null,
      Steps.length
        ? `${listed(amounts)}. Every change under the prefix since then is reverted.`
        : "No key would change.",
    ),
    Locked.length > 0 && h("p", null, "Keys locked by a session are not changed."),
    Skipped.length > 0 && h("p", null, "Keys that hold runtime state are not changed."),
    ...Rewound.map((state) => h("p", { class: "problem" }, `This changes ${state.Key}, and ${state.Reason}.`)),
    keysView([
      ...Locked.map((key) => [key, "locked, stays"]),
      ...Skipped.map((state) => [state.Key, `stays: ${state.Reason}`]),
      ...Steps.map((step) => [step.Key, STEPS[step.Action]]),
    ]),
  ];
}

/** @param {string[][]} keys each with what becomes of it */
function keysView(keys) {
  return (
    keys.length > 0 &&
    h(
      "ul",
      { class: "plan", tabindex: "0", "aria-label": "Keys" },
      keys
        .slice(0, KEYS_MAX)
        .map(([key, word]) => h("li", { class: "split" }, h("code", null, key), h("span", null, word))),
      keys.length > KEYS_MAX && h("li", null, `and ${number(keys.length - KEYS_MAX)} more`),
    )
  );
}

/** Makes a config entry what it was before a change of it. @param {Row} row */
export async function undoEntry({ Type = "", Name = "", Index, Action, at }) {
  const path = changesPath({
    kind: "config",
    type: Type,
    name: Name,
    before: Index + 1,
    newest: true,
    limit: 1,
    values: true,
  });
  const earlier = Action === "create" ? null : (await ask(path)).data.Changes?.[0]?.Previous?.Entry;
  if (earlier === undefined) return notice("The version before this change is no longer kept.", { isBad: true });
  const address = url`/v1/config/${Type}/${Name}`;
  /** @type {ConfigEntry | null} */
  const present = await readCurrent(address);
  const [before, after] = [present, earlier].map((entry) => (entry ? JSON.stringify(contentOf(entry), null, 2) : ""));
  const isSure = await confirmed({
    title: `Restore the ${Type} of ${Name} to before ${moment(at)}?`,
    text: [
      present &&
        present.ModifyIndex !== Index &&
        h("p", null, "It has changed since. The later changes are reverted too."),
      !earlier && h("p", null, "The entry did not exist yet."),
      diffView(before, after),
    ],
    action: before === after ? "" : earlier ? "Restore it" : "Delete the entry",
    isReview: Boolean(earlier),
  });
  if (!isSure) return;
  const cas = `?cas=${present?.ModifyIndex ?? 0}`;
  const isDone = await (earlier ? put(`/v1/config${cas}`, contentOf(earlier)) : remove(address + cas));
  notice(
    isDone ? `Restored: the ${Type} of ${Name}` : "It was just changed by another client, so it was not restored.",
    {
      isBad: !isDone,
    },
  );
  for (const start of [CHANGES, address]) refresh(start);
}
