/** The journal of changes: who did what and when, by kind, time, actor and text, or everything around a moment. */

import { Page } from "../core/page.js";
import { go, toHistory } from "../core/route.js";
import { h } from "../core/view.js";
import { mayHideItems } from "../model/rights.js";
import { actorName } from "../model/actors.js";
import { watchSearch, withoutSecret } from "../model/history-search.js";
import { changesPath, rowsOf, whyUnknown } from "../model/journal.js";
import { count, moment } from "../model/words.js";
import { commitsView } from "../parts/commits.js";
import { choices, pageHead } from "../parts/page-head.js";
import { searchField } from "../parts/search.js";
import { timeView } from "../parts/since.js";
import { denied, empty, loading } from "../parts/states.js";

/**
 * @typedef {import("../core/live.js").Live} Live
 * @typedef {Record<typeof FILTERS[number], string>} Filters as in the address
 */

const FILTERS = /** @type {const} */ ([
  "kind",
  "about",
  "type",
  "op",
  "actor",
  "since",
  "until",
  "at",
  "before",
  "search",
]);
const INTENTIONS = "service-intentions";
const ROWS_MAX = 200;
/** On each side of a moment. */
const AROUND_MS = 300_000;
const EVERY = { every: 5000 };
/**
 * What each choice asks for, and which parameter the field beside it fills.
 * @type {Record<string, { label: string, kinds: string[], about?: [string, string] }>}
 */
const KINDS = {
  "": { label: "All", kinds: ["kv", "node", "service", "check", "config", "acl", "forget"] },
  kv: { label: "Keys", kinds: ["kv", "forget"], about: ["prefix", "Keys that begin with"] },
  service: { label: "Services", kinds: ["service", "check"], about: ["service", "Service"] },
  node: { label: "Nodes", kinds: ["node", "service", "check"], about: ["node", "Node"] },
  config: { label: "Config and intentions", kinds: ["config"], about: ["name", "Name or destination"] },
  acl: { label: "Access", kinds: ["acl"], about: ["name", "Name or ID"] },
};

/** @type {import("../core/page.js").PageMaker} */
export function historyPage(page) {
  page.title = "History";
  /** @type {Filters} */
  let filters;
  /** @type {Live[]} */
  let sources;
  /** @type {Page | undefined} */
  let own;
  /** @type {ReturnType<typeof watchSearch> | undefined} */
  let searching;
  let asked = "";
  page.moved = () => {
    filters = filtersOf(page.route.query);
    // A typed letter needs no new request.
    const wanted = JSON.stringify({ ...filters, search: Boolean(filters.search) });
    if (wanted === asked) return;
    asked = wanted;
    own?.stop();
    const asking = (own = new Page(page.route, page.redraw));
    searching = filters.search ? watchSearch(asking, { ...parametersOf(filters), ...spanOf(filters) }) : undefined;
    sources = searching ? [searching.latest] : pathsOf(filters).map((path) => asking.watch(path, EVERY));
  };
  page.onStop(() => own?.stop());
  page.moved();

  return () => {
    const actors = sources.flatMap((source) => rowsOf(source)?.all ?? []).map((row) => row.Actor ?? "unknown");
    return [
      pageHead({
        title: filters.at ? `Around ${moment(Date.parse(filters.at))}` : "History",
        up: filters.at ? { href: toHistory({ ...filters, at: "" }), label: "History" } : undefined,
        about: filters.at
          ? "What changed in the five minutes before and after."
          : "Who changed what, and when. Select a time to see the changes around it.",
      }),
      filtersView(filters, new Set(actors)),
      unavailableView(sources) ??
        (searching ? foundView(filters, searching.find(filters.search, ROWS_MAX)) : resultView(filters, sources)),
      notesView(sources, actors),
    ];
  };
}

/** What cannot be read is left out, so the form shows what holds. @param {URLSearchParams} query */
function filtersOf(query) {
  const filters = /** @type {Filters} */ (Object.fromEntries(FILTERS.map((name) => [name, query.get(name) ?? ""])));
  for (const name of /** @type {const} */ (["since", "until", "at"])) filters[name] = instantOf(filters[name]);
  if (!Object.hasOwn(KINDS, filters.kind)) filters.kind = "";
  if (filters.kind !== "config" || filters.type !== INTENTIONS) filters.type = "";
  return filters;
}

/** As RFC 3339; empty if it is no time. @param {string} text */
function instantOf(text) {
  return new Date(text).toJSON() ?? "";
}

/** What the journal itself can filter by. @param {Filters} filters */
function parametersOf({ kind, about, at, search, ...others }) {
  const { kinds, about: [subject] = [] } = KINDS[kind];
  const common = { ...others, kind: kinds, "node-checks": subject === "service" && Boolean(about) };
  return subject ? { ...common, [subject]: about } : common;
}

/** @param {Filters} filters */
function spanOf({ at, since, until }) {
  return at ? { since: shifted(at, -AROUND_MS), until: shifted(at, AROUND_MS) } : { since, until };
}

/** @param {string} instant @param {number} ms */
function shifted(instant, ms) {
  return new Date(Date.parse(instant) + ms).toISOString();
}

/** Around a moment each side has a limit of its own, so that a busy minute does not hide the moment. @param {Filters} filters */
function pathsOf(filters) {
  const asked = { ...parametersOf(filters), ...spanOf(filters), limit: ROWS_MAX };
  if (!filters.at) return [changesPath({ ...asked, newest: true })];
  const middle = shifted(filters.at, 1);
  return [changesPath({ ...asked, until: middle, newest: true }), changesPath({ ...asked, since: middle })];
}

/** @param {Filters} filters @param {Set<string>} seen the actors of what is shown */
function filtersView(filters, seen) {
  const want = (/** @type {Partial<Filters>} */ change) =>
    go(toHistory({ ...filters, before: "", ...change }), { replace: true });
  const field = (/** @type {string} */ label, /** @type {import("../core/view.js").Child} */ control) =>
    h("label", { class: "field", key: label }, h("span", null, label), control);
  const onChange = (/** @type {keyof Filters} */ name) => (/** @type {any} */ event) =>
    want({ [name]: event.target.value });
  const timeField = (/** @type {string} */ label, /** @type {"since" | "until" | "at"} */ name) =>
    field(
      label,
      timeInput(filters[name], (instant) => want({ [name]: instant })),
    );
  const tick = (/** @type {string} */ label, /** @type {"op" | "type"} */ name, /** @type {string} */ value) =>
    h(
      "label",
      { class: "tick", key: name },
      h("input", {
        type: "checkbox",
        checked: filters[name] === value,
        onchange: () => want({ [name]: filters[name] === value ? "" : value }),
      }),
      label,
    );
  const actors = [...new Set([filters.actor, ...seen])].filter((actor) => actor && actor !== "hidden");
  const { about } = KINDS[filters.kind];
  return [
    h(
      "div",
      { class: "tools", key: "tools" },
      searchField({
        value: filters.search,
        label: "Search by name, author or text",
        onChange: (search) => want({ search: withoutSecret(search) }),
      }),
      choices(
        "Kind",
        Object.entries(KINDS).map(([value, { label }]) => ({ value, label })),
        filters.kind,
        (kind) => want({ kind, about: "", type: "" }),
      ),
    ),
    h(
      "div",
      { class: "filters", key: "filters" },
      about &&
        field(
          about[1],
          h("input", { value: filters.about, autocomplete: "off", spellcheck: "false", onchange: onChange("about") }),
        ),
      filters.at ? timeField("Around", "at") : [timeField("From", "since"), timeField("To", "until")],
      (filters.actor || !seen.has("hidden")) &&
        field(
          "By",
          h(
            "select",
            { value: filters.actor, onchange: onChange("actor") },
            h("option", { value: "" }, "anybody"),
            actors.map((actor) => h("option", { key: actor, value: actor }, actorName(actor) || "not known")),
          ),
        ),
      tick("Only deletions", "op", "delete"),
      filters.kind === "config" && tick("Only intentions", "type", INTENTIONS),
    ),
  ];
}

/** A field for a local time. One that is half typed changes nothing. @param {string} instant @param {(instant: string) => void} onChange */
function timeInput(instant, onChange) {
  const date = new Date(instant);
  const local = instant && new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString();
  return h("input", {
    type: "datetime-local",
    step: 1,
    min: "2000-01-01T00:00",
    max: "2199-01-01T00:00",
    value: local.slice(0, 19).replace(/:00$/, ""),
    onchange: (/** @type {any} */ { target }) => void (target.validity.valid && onChange(instantOf(target.value))),
  });
}

/** Null if the journal answers. @param {Live[]} sources */
function unavailableView(sources) {
  const refusal = sources.find((source) => source.error?.trouble === "denied")?.error;
  if (refusal) return [denied(refusal)];
  const unknown = sources.map(whyUnknown).find(Boolean);
  return unknown ? empty("History is unavailable", unknown) : null;
}

/** @param {Filters} filters @param {string} words @param {Partial<Filters>} change */
function pageLink(filters, words, change) {
  const href = toHistory({ ...filters, before: "", ...change });
  return h("p", { class: "more", key: words }, h("a", { href }, words));
}

/** @param {Filters} filters @param {import("../model/history-search.js").Found} found */
function foundView(filters, { rows, searched, before, isLoading, failed }) {
  const hidden = mayHideItems() ? " Access control may hide others." : "";
  const scope = `${count(rows.length, "match", "matches")} in ${before ? "the latest " : ""}${count(searched, "change")}.`;
  return [
    filters.before && pageLink(filters, "Back to the latest", {}),
    h("p", { class: "soft", role: "status", key: "found" }, isLoading ? "Searching …" : scope + hidden),
    commitsView(rows, { marked: Date.parse(filters.at) }),
    failed && h("p", { class: "problem" }, `Earlier changes could not be searched. ${whyUnknown(failed)}`),
    before > 0 && !isLoading && pageLink(filters, "Search earlier changes", { before: String(before) }),
  ];
}

/** @param {Filters} filters @param {Live[]} sources the earlier first */
function resultView(filters, sources) {
  const answers = sources.map(rowsOf).filter((answer) => answer !== null);
  if (answers.length < sources.length) return loading();
  const [earlier, later] = answers;
  const rows = answers.flatMap((answer) => answer.all);
  const link = (/** @type {string} */ words, /** @type {Partial<Filters>} */ change) =>
    pageLink(filters, words, change);
  const cut = earlier.isCut ? earlier.all[0]?.Index : undefined;
  // The next page begins with the commit that was cut, unless that commit fills a page.
  const isFilled = earlier.all.at(-1)?.Index === cut;
  return [
    filters.before && link("Back to the latest", {}),
    later?.isCut && link("Later changes", { at: instantOf(rows[rows.length - 1].Time) }),
    commitsView(rows, { marked: Date.parse(filters.at), cut }) ||
      empty("No change matches", mayHideItems() ? "No changes are visible to you." : "No changes are recorded."),
    cut && isFilled && h("p", { class: "soft more" }, "This commit may have more changes than one page can list."),
    cut && link("Earlier changes", { at: "", before: String(isFilled ? cut : cut + 1) }),
  ];
}

/** What the list cannot tell. @param {Live[]} sources @param {string[]} actors */
function notesView(sources, actors) {
  const [{ data, error }] = sources;
  return (
    data &&
    h(
      "p",
      { class: "soft more", key: "notes" },
      error && `This list is not up to date: ${error.message} `,
      "The journal goes back to ",
      timeView(Date.parse(data.Since.Time)),
      ".",
      actors.includes("hidden") && " The token that made a change is hidden without acl:read.",
      actors.includes("unknown") && " Who made a change is known only with ACLs, and only if the leader recorded it.",
      sources.some((source) => source.data?.Unattributed) &&
        " Changes by unknown actors are left out, so some may be missing.",
    )
  );
}
