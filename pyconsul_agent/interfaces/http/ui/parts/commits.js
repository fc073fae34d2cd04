/** Changes of every kind as a list, the newest first. The keys of one commit are one line, which can be undone. */

import { toKey } from "../core/route.js";
import { h } from "../core/view.js";
import { isReplication } from "../model/actors.js";
import { whyUnknown } from "../model/journal.js";
import { may, mayWriteEntry } from "../model/rights.js";
import { count, moment, number } from "../model/words.js";
import { actionWord, actorView, detailsView, momentLink, subjectView, whatHappened } from "./change.js";
import { timeView } from "./since.js";
import { commonFolder, undoEntry, undoKeys } from "./undo.js";

/** @typedef {import("../model/journal.js").Row} Row */

const KEYS_MAX = 20;

/**
 * @param {Row[]} rows oldest first
 * @param {{ most?: number, marked?: number, cut?: number }} [options] `marked` is a time whose changes stand out; `cut` the
 *   index of a commit that may have more rows
 */
export function commitsView(rows, { most = Infinity, marked, cut } = {}) {
  const commits = Map.groupBy(rows, (row, at) => (row.Kind === "kv" ? `${row.Index}` : `${row.Index} ${at}`));
  const lines = [...commits.values()].reverse().slice(0, most);
  return (
    lines.length > 0 &&
    h(
      "ol",
      { class: "commits", key: "commits" },
      lines.map((all) => {
        const [row] = all;
        const isTree = all.length > 1;
        return h(
          "li",
          {
            key: [row.Index, row.Kind, row.Node, row.ServiceID, row.CheckID, row.Type, row.Name, row.ID].join("\n"),
            class: row.at === marked ? "marked" : null,
          },
          momentLink(row.at),
          h(
            "div",
            null,
            isTree
              ? treeView(all, row.Index === cut)
              : [subjectView(row), ": ", whatHappened(row), " ", actorView(row), detailsView(row)],
          ),
          undoButton(all),
        );
      }),
    )
  );
}

/** @param {Row[]} rows of one commit @param {boolean} isCut */
function treeView(rows, isCut) {
  const folder = isCut ? "" : commonFolder(rows);
  const words = new Set(rows.map(actionWord));
  return [
    folder && [h("a", { href: toKey(folder) }, folder), ": "],
    `${isCut ? "at least " : ""}${count(rows.length, "key")} ${words.size > 1 ? "changed" : [...words][0]} `,
    actorView(rows[0]),
    h(
      "details",
      null,
      h("summary", null, "Which"),
      rows.slice(0, KEYS_MAX).map((row) => h("p", null, subjectView(row), `: ${actionWord(row)}`)),
      rows.length > KEYS_MAX && h("p", null, `and ${number(rows.length - KEYS_MAX)} more`),
    ),
  ];
}

/** @param {Row[]} rows of one line */
function mayUndo(rows) {
  const [{ Kind, Key, Action, Actor, Type = "", Name = "" }] = rows;
  // The primary may have had the entry long before this datacenter's first copy, and an undo would delete it there.
  if (Action === "create" && isReplication(Actor)) return false;
  if (Kind !== "kv") return Kind === "config" && mayWriteEntry(Type, Name);
  if (rows.length > 1) return may("key", commonFolder(rows), "write-prefix");
  return Action !== "lock" && Action !== "release" && may("key", Key);
}

/** @param {Row[]} rows of one line */
function undoButton(rows) {
  const [row] = rows;
  return (
    mayUndo(rows) &&
    h(
      "button",
      { type: "button", class: "plain", onclick: () => void (row.Kind === "kv" ? undoKeys(row) : undoEntry(row)) },
      "Undo",
      h("span", { class: "unseen" }, ` the change of ${moment(row.at)}`),
    )
  );
}

/** How far an answer of the journal reaches, or why there is none. @param {import("../core/live.js").Live} source @param {boolean} isEmpty */
export function reachWords(source, isEmpty) {
  if (!source.data) return source.error && `Not known. ${whyUnknown(source)}`;
  if (source.data.More) return "Only the latest are shown.";
  return [isEmpty ? "No change since " : "Known back to ", timeView(Date.parse(source.data.Since.Time)), "."];
}
