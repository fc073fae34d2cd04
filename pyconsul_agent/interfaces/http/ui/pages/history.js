/** The journal of changes: who did what and when, by kind, time and actor, or everything around a moment. */

import { Page } from "../core/page.js";
import { go, toHistory } from "../core/route.js";
import { h } from "../core/view.js";
import { mayHideItems } from "../model/rights.js";
import { actorName } from "../model/actors.js";
import { changesPath, rowsOf, whyUnknown } from "../model/journal.js";
import { moment } from "../model/words.js";
import { commitsView } from "../parts/commits.js";
import { choices, pageHead } from "../parts/page-head.js";
import { timeView } from "../parts/since.js";
import { denied, empty, loading } from "../parts/states.js";

/**
 * @typedef {import("../core/live.js").Live} Live
 * @typedef {Record<typeof FILTERS[number], string>} Filters as in the address
 */

const FILTERS = /** @type {const} */ (["kind", "about", "type", "op", "actor", "since", "until", "at", "before"]);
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
  page.moved = () => {
    own?.stop();
    const asking = (own = new Page(page.route, page.redraw));
    filters = filtersOf(page.route.query);
    sources = pathsOf(filters).map((path) => asking.watch(path, EVERY));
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
      resultView(filters, sources),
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

/** Around a moment each side has a limit of its own, so that a busy minute does not hide the moment. @param {Filters} filters */
function pathsOf({ kind, about, at, ...others }) {
  const { kinds, about: [subject] = [] } = KINDS[kind];
  const common = { ...others, kind: kinds, limit: ROWS_MAX, "node-checks": subject === "service" && Boolean(about) };
  const asked = subject ? { ...common, [subject]: about } : common;
  if (!at) return [changesPath({ ...asked, newest: true })];
  const [since, middle, until] = [-AROUND_MS, 1, AROUND_MS].map((step) =>
    new Date(Date.parse(at) + step).toISOString(),
  );
  return [
    changesPath({ ...asked, since, until: middle, newest: true }),
    changesPath({ ...asked, since: middle, until }),
  ];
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
    choices(
      "Kind",
      Object.entries(KINDS).map(([value, { label }]) => ({ value, label })),
      filters.kind,
      (kind) => want({ kind, about: "", type: "" }),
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

/** @param {Filters} filters @param {Live[]} sources the earlier first */
function resultView(filters, sources) {
  const refusal = sources.find((source) => source.error?.trouble === "denied")?.error;
  if (refusal) return denied(refusal);
  const unknown = sources.map(whyUnknown).find(Boolean);
  if (unknown) return empty("History is unavailable", unknown);
  const answers = sources.map(rowsOf).filter((answer) => answer !== null);
  if (answers.length < sources.length) return loading();
  const [earlier, later] = answers;
  const rows = answers.flatMap((answer) => answer.all);
  const link = (/** @type {string} */ words, /** @type {Partial<Filters>} */ change) =>
    h("p", { class: "more", key: words }, h("a", { href: toHistory({ ...filters, before: "", ...change }) }, words));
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
