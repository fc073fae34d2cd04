/** The versions of a key that the journal has, and the way back to one of them. */

import { keyUrl, put } from "../core/api.js";
import { cluster } from "../core/connection.js";
import { refresh } from "../core/live.js";
import { h } from "../core/view.js";
import { CHANGES, changesPath, watchChanges } from "../model/journal.js";
import { may } from "../model/rights.js";
import { decode } from "../model/value.js";
import { number } from "../model/words.js";
import { actionWord, actorView, momentLink } from "../parts/change.js";
import { reachWords } from "../parts/commits.js";
import { confirmed } from "../parts/dialog.js";
import { valueDiff } from "../parts/diff.js";
import { readExpiry } from "../parts/expiry.js";
import { notice } from "../parts/notice.js";

/**
 * @typedef {import("../model/types.js").Entry} Entry
 * @typedef {import("../model/types.js").Change} Change
 */

const VERSIONS_MAX = 20;
/** Of a deletion. Only the servers know their prefixes. */
export const UNLESS_KEPT = "This can be undone only if the servers keep its values (see pyconsul kv keep).";

/**
 * @param {import("../core/page.js").Page} page
 * @param {string} key
 * @param {import("../core/live.js").Live} entry the key as it is now
 */
export function watchVersions(page, key, entry) {
  const pathOf = (before = 0) =>
    changesPath({ kind: "kv", key, values: true, newest: true, limit: VERSIONS_MAX, before });
  const latest = watchChanges(page, pathOf(), entry);
  /** The page of versions that is shown. */
  let source = latest;
  const turnButton = (/** @type {string} */ label, /** @type {() => import("../core/live.js").Live} */ next) =>
    h("button", { type: "button", key: label, onclick: () => ((source = next()), page.redraw()) }, label);
  // The journal may be ahead of the value that is shown, and against which a rollback is compared.
  const all = (from = source) =>
    withReplaced(from.data?.Changes ?? []).filter(
      (version) => version.Index <= (entry.data?.[0].ModifyIndex ?? Infinity),
    );
  return {
    /** Whether a rollback could bring back the present value. */
    isKept: () => all(latest).some((version) => version.Index === entry.data?.[0].ModifyIndex && version.HasValue),
    view: () => {
      const versions = all().toReversed();
      const hasEarlier = versions.some((version) => version.HasValue && version.Index !== entry.data?.[0].ModifyIndex);
      return h(
        "section",
        { class: "versions", "aria-labelledby": "versions", key: "versions" },
        h("h2", { id: "versions" }, "Versions"),
        versions.length > 0 &&
          h(
            "ol",
            { class: "lines" },
            versions.map((version) => versionLine(version, entry.data?.[0])),
          ),
        (source !== latest || source.data?.More) &&
          h(
            "div",
            { class: "actions" },
            source.data?.More &&
              turnButton("Earlier versions", () => page.watch(pathOf(source.data.Changes[0].Index), { every: 60_000 })),
            source !== latest && turnButton("Latest versions", () => latest),
          ),
        h(
          "p",
          { class: "soft" },
          !source.data?.More && reachWords(source, !versions.length),
          versions.some((version) => version.Op === "set" && !version.HasValue) &&
            (may("key", key)
              ? [
                  " Values are kept only for the keys that ",
                  h("code", null, "pyconsul kv keep"),
                  " shows, until they are too old or forgotten.",
                ]
              : " Earlier values are shown only to tokens that may write this key."),
        ),
        (hasEarlier || source.data?.More) &&
          may("key", key) &&
          h(
            "button",
            { type: "button", class: "danger", onclick: () => void forgetValues(key, Boolean(entry.data)) },
            "Forget its earlier values",
          ),
      );
    },
  };
}

/**
 * A change knows the value that it replaced: also one from before the journal, or before its prefix was kept.
 * @param {Change[]} changes
 * @returns {Change[]}
 */
function withReplaced(changes) {
  const known = new Map(changes.map((change) => [change.Index, change]));
  for (const change of changes) {
    const { Previous } = change;
    if (!Previous) continue;
    const row = known.get(Previous.Index) ?? { Kind: change.Kind, Key: change.Key, Time: "" };
    known.set(Previous.Index, { ...row, ...Previous, Op: "set", HasValue: true });
  }
  return [...known.values()].sort((one, other) => one.Index - other.Index);
}

/** @param {Change} version */
function whyNoValue(version) {
  return may("key", version.Key ?? "") ? "value not kept" : "value hidden";
}

/** @param {Change} version @param {Entry | undefined} entry */
function versionLine(version, entry) {
  const isPresent = version.Index === entry?.ModifyIndex;
  const words = version.Op === "delete" ? "" : isPresent ? "present value" : whyNoValue(version);
  return h(
    "li",
    { key: version.Index },
    version.Time ? momentLink(Date.parse(version.Time)) : h("span", null, "before that"),
    version.Time && h("span", { class: "what" }, actionWord(version), " ", actorView(version)),
    h("span", { class: "soft" }, `index ${number(version.Index)}`),
    version.Op === "set" && version.HasValue && !isPresent
      ? h(
          "button",
          { type: "button", class: "plain", onclick: () => void rollBack(version, entry) },
          may("key", version.Key) ? "Compare and roll back" : "Compare",
          h("span", { class: "unseen" }, ` to index ${version.Index}`),
        )
      : h("span", { class: isPresent ? "tag" : "soft" }, words),
  );
}

/** By check-and-set against the value that the diff shows. @param {Change} version @param {Entry | undefined} entry */
async function rollBack({ Key = "", Value = null, Flags = 0, Index }, entry) {
  const expires = entry && cluster.isLed && (await readExpiry(Key));
  const isSure = await confirmed({
    title: may("key", Key)
      ? `Roll ${Key} back to index ${number(Index)}?`
      : `From ${Key} back to index ${number(Index)}`,
    text: [
      valueDiff(entry?.Value ?? null, Value),
      entry?.Session && h("p", { class: "problem" }, "A session holds a lock on this key. Its holder is not notified."),
      expires && h("p", null, "The key will become permanent."),
      entry && entry.Flags !== Flags && h("p", null, `Its flags change from ${entry.Flags} to ${Flags}.`),
    ],
    action: may("key", Key) ? "Roll back" : "",
    isReview: true,
  });
  if (!isSure) return;
  const isStored = await put(`${keyUrl(Key)}?cas=${entry?.ModifyIndex ?? 0}&flags=${Flags}`, decode(Value).bytes);
  notice(isStored ? `${Key} was rolled back` : "It was just changed by another client, so it was not rolled back.", {
    isBad: !isStored,
  });
}

/** @param {string} key @param {boolean} isThere */
async function forgetValues(key, isThere) {
  const isSure = await confirmed({
    title: `Forget the earlier values of ${key}?`,
    text: [
      h(
        "p",
        null,
        "Every server erases them from its journal, so the key cannot be rolled back. The time and author of each change are kept.",
      ),
      isThere &&
        h(
          "p",
          null,
          "The current value stays, and enters the journal when it is replaced. To erase it, change or delete the key first.",
        ),
      h("p", null, "The raft log, snapshots and backups may still hold them: replace a secret that has leaked."),
    ],
    action: "Forget them",
  });
  if (!isSure) return;
  /** @type {{ Pending: string[] }} */
  const { Pending } = await put(`${CHANGES}/forget?${new URLSearchParams({ key })}`);
  const isBad = Pending.length > 0;
  notice(
    isBad
      ? `Not confirmed by ${Pending.join(", ")}, which may still have them.`
      : `The earlier values of ${key} were erased`,
    { isBad },
  );
  refresh(CHANGES);
}
