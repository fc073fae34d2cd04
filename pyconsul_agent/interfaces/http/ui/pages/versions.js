/** The versions of a key that the journal has, and the way back to one of them. */

import { keyUrl, put } from "../core/api.js";
import { h } from "../core/view.js";
import { whyUnknown } from "../model/journal.js";
import { may } from "../model/rights.js";
import { decode, readable } from "../model/value.js";
import { bytes, number } from "../model/words.js";
import { confirmed } from "../parts/dialog.js";
import { diffView } from "../parts/diff.js";
import { notice } from "../parts/notice.js";
import { timeView } from "../parts/since.js";

/**
 * @typedef {import("../model/types.js").Entry} Entry
 * @typedef {import("../model/types.js").Change} Change
 */

const VERSIONS_MAX = 20;

/**
 * @param {import("../core/page.js").Page} page
 * @param {string} key
 * @param {import("../core/live.js").Live} entry the key as it is now
 */
export function watchVersions(page, key, entry) {
  const source = page.watch(`/v1/changes?kind=kv&key=${encodeURIComponent(key)}&values&newest&limit=${VERSIONS_MAX}`, {
    every: 60_000,
  });
  let known = entry.data;
  page.onStop(
    entry.listen(() => {
      if (known !== undefined) source.hurry();
      known = entry.data;
    }),
  );
  // The journal may be ahead of the value that is shown, and against which a rollback is compared.
  const all = () =>
    withReplaced(source.data?.Changes ?? []).filter((each) => each.Index <= (entry.data?.[0].ModifyIndex ?? Infinity));
  return {
    /** Whether a rollback could bring back the present value. */
    isKept: () => all().some((version) => version.Index === entry.data?.[0].ModifyIndex && version.HasValue),
    view: () => {
      const versions = all().toReversed();
      const unknown = whyUnknown(source);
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
        h(
          "p",
          { class: "soft" },
          unknown && `Not known. ${unknown}`,
          source.data &&
            (source.data.More
              ? "Only the latest are shown."
              : [
                  versions.length ? "Known back to " : "No change since ",
                  timeView(Date.parse(source.data.Since.Time)),
                  ".",
                ]),
          versions.some((version) => version.Op === "set" && !version.HasValue) && [
            " Values are kept only for keys under ",
            h("code", null, "history.kv_prefixes"),
            ".",
          ],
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
    const Time = known.get(Previous.Index)?.Time ?? "";
    known.set(Previous.Index, { ...change, ...Previous, Op: "set", HasValue: true, Time });
  }
  return [...known.values()].sort((one, other) => one.Index - other.Index);
}

/** @param {Change} version @param {Entry | undefined} entry */
function versionLine(version, entry) {
  const isPresent = version.Index === entry?.ModifyIndex;
  const words = version.Op === "delete" ? "deleted" : isPresent ? "present value" : "value not kept";
  return h(
    "li",
    { key: version.Index },
    version.Time ? timeView(Date.parse(version.Time)) : h("span", null, "before that"),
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
  const [present, earlier] = [decode(entry?.Value ?? null), decode(Value)];
  const [before, after] = [readable(present), readable(earlier)];
  const isSure = await confirmed({
    title: may("key", Key)
      ? `Roll ${Key} back to index ${number(Index)}?`
      : `From ${Key} back to index ${number(Index)}`,
    text: [
      before === null || after === null
        ? h(
            "p",
            null,
            `A binary value cannot be compared: ${bytes(present.bytes.length)} become ${bytes(earlier.bytes.length)}.`,
          )
        : diffView(before, after),
      entry && entry.Flags !== Flags && h("p", null, `Its flags change from ${entry.Flags} to ${Flags}.`),
    ],
    action: may("key", Key) ? "Roll back" : "",
    isReview: true,
  });
  if (!isSure) return;
  const isStored = await put(`${keyUrl(Key)}?cas=${entry?.ModifyIndex ?? 0}&flags=${Flags}`, earlier.bytes);
  notice(isStored ? `${Key} is rolled back` : "Somebody changed it just now, so it was not rolled back.", {
    isBad: !isStored,
  });
}
