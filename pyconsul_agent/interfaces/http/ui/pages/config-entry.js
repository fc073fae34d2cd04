/** One config entry, or a new one, as JSON; stored only if nobody else changed it meanwhile. */

import { put, Refusal, remove, url } from "../core/api.js";
import { refresh } from "../core/live.js";
import { go, to } from "../core/route.js";
import { h } from "../core/view.js";
import { serviceNames } from "../model/catalog.js";
import { contentOf } from "../model/content.js";
import { readCurrent, requireUnchanged } from "../model/current.js";
import { keptDraft, pageDraft } from "../model/draft.js";
import { CONFIG_FIELDS } from "../model/forms.js";
import { changesPath, rowsOf, watchChanges } from "../model/journal.js";
import { refuseExportsInSecondary } from "../model/peers.js";
import { mayWriteEntry } from "../model/rights.js";
import { commitsView, reachWords } from "../parts/commits.js";
import { confirmed } from "../parts/dialog.js";
import { documentForm } from "../parts/document.js";
import { storeEntry } from "../parts/entry-write.js";
import { attempt } from "../parts/notice.js";
import { pageHead } from "../parts/page-head.js";
import { loading, whenThere } from "../parts/states.js";
import { CONFIG, KINDS } from "./config.js";

/** @typedef {import("../model/types.js").ConfigEntry} ConfigEntry */

/** There is only one entry of these kinds. @type {Record<string, string>} */
const FIXED_NAMES = { "proxy-defaults": "global", mesh: "mesh", "exported-services": "default" };
/** @type {import("../parts/fields.js").Field} */
const NAME = { path: "Name", label: "Service or gateway", kind: "service", required: true };
const VERSIONS_MAX = 20;
const UP = () => ({ href: to("config"), label: "Config entries" });

/** @type {import("../core/page.js").PageMaker} */
export function configEntryPage(page) {
  const [kind, name] = page.route.rest;
  return kind === "create" ? newEntry(page) : knownEntry(page, kind, name);
}

/** @param {import("../core/page.js").Page} page */
function newEntry(page) {
  page.title = "New config entry";
  let kind = Object.keys(KINDS).find((choice) => keptDraft(`new-config/${choice}`)) ?? "service-defaults";
  let draft = newDraft(kind, page.redraw);
  const names = serviceNames(page);
  return () => [
    pageHead({ up: UP(), title: "New config entry" }),
    h(
      "label",
      { class: "field kind-field" },
      h("span", null, "Kind"),
      h(
        "select",
        {
          value: kind,
          onchange: (/** @type {any} */ event) => (
            (kind = event.target.value),
            (draft = newDraft(kind, page.redraw)),
            page.redraw()
          ),
        },
        Object.keys(KINDS).map((choice) => h("option", { key: choice, value: choice }, choice)),
      ),
      h("small", null, KINDS[kind]),
    ),
    documentForm({
      label: "Entry",
      fields: FIXED_NAMES[kind] ? CONFIG_FIELDS[kind] : [nameField(kind), ...CONFIG_FIELDS[kind]],
      services: names(),
      draft,
      action: "Store it",
    }),
  ];
}

/** @param {string} kind */
function nameField(kind) {
  return /-(route|provider)$/.test(kind) ? { path: "Name", label: "Name", required: true } : NAME;
}

/** @param {string} kind @param {() => void} redraw */
function newDraft(kind, redraw) {
  return pageDraft(
    `new-config/${kind}`,
    {
      noun: "entry",
      start: { Kind: kind, Name: FIXED_NAMES[kind] ?? "" },
      exists: () => "An entry of this kind and name already exists.",
      async send(/** @type {ConfigEntry} */ entry) {
        if (entry.Kind === "exported-services") await refuseExportsInSecondary();
        const isStored = await put("/v1/config?cas=0", entry);
        // The API takes the names of fields in any case.
        const field = (/** @type {string} */ wanted) =>
          String(Object.entries(entry).findLast(([name]) => name.toLowerCase() === wanted)?.[1] ?? "");
        if (isStored) go(to("config", field("kind"), FIXED_NAMES[field("kind")] ?? field("name")));
        return isStored;
      },
    },
    redraw,
  );
}

/** @param {import("../core/page.js").Page} page @param {string} kind @param {string} name */
function knownEntry(page, kind, name) {
  page.title = name;
  const path = url`/v1/config/${kind}/${name}`;
  const source = page.watch(path, { isUncached: true });
  const names = serviceNames(page);
  const past = watchChanges(
    page,
    changesPath({ kind: "config", type: kind, name, newest: true, limit: VERSIONS_MAX }),
    source,
  );
  const draft = pageDraft(
    `config/${kind}/${name}`,
    {
      noun: "entry",
      read: () => readCurrent(path),
      send(entry, current) {
        if (entry.Kind === current.Kind && entry.Name === current.Name) return storeEntry(entry, current);
        throw new Refusal("refused", "An entry cannot be renamed, or get another kind. Create a new entry instead.");
      },
    },
    page.redraw,
  );
  const form = () => {
    draft.follow(source.data);
    if (!draft.shown) return whenThere(source, loading);
    return documentForm({
      label: `${kind} ${name}`,
      fields: CONFIG_FIELDS[kind],
      services: names(),
      draft,
      action: "Save",
      isReadOnly: !mayWriteEntry(kind, name),
      others: h(
        "button",
        { type: "button", class: "danger", onclick: () => void forget(kind, name, draft.theirs) },
        "Delete",
      ),
    });
  };
  return () => [
    pageHead({ up: UP(), title: name, about: `${kind}. ${KINDS[kind] ?? ""}` }),
    form(),
    source.data !== undefined &&
      h(
        "section",
        { class: "versions", "aria-labelledby": "versions", key: "versions" },
        h("h2", { id: "versions" }, "Versions"),
        commitsView(rowsOf(past)?.all ?? []),
        h("p", { class: "soft" }, reachWords(past, !rowsOf(past)?.all.length)),
      ),
  ];
}

/** @param {string} kind @param {string} name @param {object} seen its content */
async function forget(kind, name, seen) {
  const isSure = await confirmed({
    title: `Delete ${name}?`,
    text: h("p", null, `The settings in this ${kind} entry no longer apply.`),
    action: "Delete the entry",
  });
  // It compares contents, because the page may show a secondary datacenter's replica, which has another index.
  const removeUnchanged = async () => {
    const path = url`/v1/config/${kind}/${name}`;
    const current = await readCurrent(path);
    requireUnchanged(seen, current && contentOf(current));
    await remove(path);
  };
  if (isSure && (await attempt(removeUnchanged, `${name} was deleted`))) {
    keptDraft(`config/${kind}/${name}`)?.discard();
    refresh(CONFIG);
    go(to("config"));
  }
}
