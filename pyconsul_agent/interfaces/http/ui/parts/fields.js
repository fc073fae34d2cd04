/**
 * A form for part of a JSON object: each field names the path of its value. What no field names stays as it is, and an
 * emptied field is removed, so that the agent's default holds.
 */

import { h } from "../core/view.js";
import { isList, parsed, typed } from "../model/field-text.js";
import { notice } from "./notice.js";

/**
 * @typedef {import("../core/view.js").Child} Child
 * @typedef {{ path: string, label: string, kind?: import("../model/field-text.js").Kind | "tick", hint?: string,
 *   placeholder?: string, required?: boolean }} Plain
 * @typedef {{ path: string, label: string, kind: "choice", options: Record<string, string>, hint?: string,
 *   usual?: string, clears?: string }} Choice `usual`: the value that means the same as none; `clears`: the path of
 *   what belongs to the previous choice
 * @typedef {{ path: string, label: string, kind: "list" | "map", one: string, fields: Field[], hint?: string }} Several
 *   `map`: the things have names
 * @typedef {Plain | Choice | Several} Field
 * @typedef {(change: (latest: any) => any) => void} Edit applies to the latest value, since several edits may come
 *   before the form is drawn again
 */

/** Names of services to choose from, for fields of the kind `service`. */
const NAMES = "known-services";
/** The JSON types of the kinds of fields that hold more than one value. @type {Record<string, string>} */
const TYPES = { words: "a list", texts: "a list", list: "a list", pairs: "an object", map: "an object" };
/** What identifies an object, or is assigned by the servers. */
const NO_SETTING = /^(Kind|Name|ID|Type|Precedence|Legacy\w+|Status|Hash|(Create|Modify)Index|Namespace|Partition)$/;
/** The order of an edited map's rows. An object itself puts names that are numbers first. @type {WeakMap<object, string[]>} */
const rowOrders = new WeakMap();

/**
 * @param {Field[]} fields
 * @param {any} value
 * @param {(changed: any) => void} onChange
 * @param {string[]} services
 */
export function fieldsView(fields, value, onChange, services) {
  let latest = value;
  /** @type {Edit} */
  const edit = (change) => {
    latest = change(latest);
    onChange(latest);
  };
  return [
    fields.map((field) => fieldView(field, value, edit, "")),
    h(
      "datalist",
      { id: NAMES, key: NAMES },
      services.map((name) => h("option", { key: name, value: name })),
    ),
  ];
}

/**
 * @param {Field} field @param {any} value @param {Edit} editOwner
 * @param {string} of what the field belongs to, for screen readers
 * @returns {Child}
 */
function fieldView(field, value, editOwner, of) {
  const found = at(value, field.path);
  /** @type {Edit} */
  const edit = (change) => editOwner((owner) => withValue(owner, field.path, change(at(owner, field.path))));
  if ("fields" in field) return severalView(field, found, edit);
  const set = (/** @type {any} */ changed) => edit(() => changed);
  const label = of ? `${field.label} of ${of}` : field.label;
  if (field.kind === "tick") {
    return h(
      "label",
      { class: "tick", key: field.path },
      h("input", {
        type: "checkbox",
        "aria-label": label,
        checked: Boolean(found),
        onchange: (/** @type {any} */ event) => set(event.target.checked || undefined),
      }),
      field.label,
    );
  }
  return h(
    "label",
    { class: "field", key: field.path },
    h("span", null, field.label),
    field.kind === "choice"
      ? h(
          "select",
          {
            value: found === field.usual ? "" : (found ?? ""),
            "aria-label": label,
            onchange: (/** @type {any} */ event) => {
              if (field.clears) editOwner((owner) => withValue(owner, field.clears ?? "", undefined));
              set(event.target.value);
            },
          },
          // A value that this form does not know must not be lost by looking at it.
          Object.entries({ ...(found && found !== field.usual && { [found]: found }), ...field.options }).map(
            ([name, text]) => h("option", { key: name, value: name }, text),
          ),
        )
      : h(field.kind === "lines" ? "textarea" : "input", {
          value: typed(field.kind, found),
          type: field.kind === "number" ? "number" : "text",
          step: field.kind === "number" ? "any" : null,
          "aria-label": label,
          "aria-description": field.hint,
          required: field.required,
          placeholder: field.placeholder,
          list: field.kind === "service" ? NAMES : null,
          autocomplete: "off",
          spellcheck: "false",
          // Commas would disappear under the fingers if a list were stored at every letter.
          [isList(field.kind) ? "onchange" : "oninput"]: (/** @type {any} */ event) =>
            set(parsed(field.kind, event.target.value, found)),
        }),
    field.hint && h("small", null, field.hint),
  );
}

/** @param {Several} field @param {any} found @param {Edit} edit */
function severalView({ kind, path, label, one, fields, hint }, found, edit) {
  const items = rowsOf(found);
  /** @param {(latest: [string, any][]) => [string, any][]} by */
  const store = (by) =>
    edit((latest) => {
      const changed = by(rowsOf(latest));
      if (kind === "list") return changed.map(([, item]) => item);
      const map = Object.fromEntries(changed);
      rowOrders.set(
        map,
        changed.map(([name]) => name),
      );
      return map;
    });
  /** @param {number} number @param {(name: string, item: any) => [string, any]} by */
  const change = (number, by) => store((all) => all.map((entry, place) => (place === number ? by(...entry) : entry)));
  const rename = (/** @type {number} */ number, /** @type {HTMLInputElement} */ input) =>
    store((all) => {
      const wanted = input.value.trim();
      if (all.every(([name], place) => name !== wanted || place === number))
        return all.with(number, [wanted, all[number][1]]);
      notice(`The name ${wanted} is taken by another ${one}.`, { isBad: true });
      input.value = all[number][0];
      return all;
    });
  const remove = (/** @type {number} */ number) => store((all) => all.toSpliced(number, 1));
  return h(
    "fieldset",
    { class: "several", key: path },
    h("legend", null, label),
    hint && h("p", { class: "soft" }, hint),
    items.map(([name, item], number) => {
      const of = kind === "map" ? name : `${one} ${number + 1}`;
      return h(
        "div",
        { class: "several-item", key: number },
        kind === "map" &&
          h(
            "label",
            { class: "field" },
            h("span", null, "Name"),
            h("input", {
              value: name,
              "aria-label": `Name of ${one} ${number + 1}`,
              autocomplete: "off",
              onchange: (/** @type {any} */ event) => rename(number, event.target),
            }),
          ),
        fields.map((field) => fieldView(field, item, (by) => change(number, (key, old) => [key, by(old)]), of)),
        omittedNote(fields, item),
        h(
          "button",
          { type: "button", class: "plain", "aria-label": `Remove ${of}`, onclick: () => remove(number) },
          "Remove",
        ),
      );
    }),
    h(
      "button",
      {
        type: "button",
        onclick: () => store((all) => [...all, [unusedName(one, Object.fromEntries(all)), {}]]),
      },
      `Add a ${one}`,
    ),
  );
}

/** Names the settings that no field shows, so that an empty field is not taken for all there is. @param {Field[]} fields @param {any} value */
export function omittedNote(fields, value) {
  const shown = fields.map((field) => field.path);
  const omitted = Object.keys(value ?? {})
    .filter((name) => !NO_SETTING.test(name))
    .flatMap((name) => omittedPaths(shown, name, value[name]));
  const text = `Also set, and not shown in this form: ${omitted.join(", ")}.`;
  return omitted.length > 0 && h("p", { class: "soft omitted", key: "omitted" }, text);
}

/** @param {string[]} shown @param {string} path @param {any} value @returns {string[]} */
function omittedPaths(shown, path, value) {
  if (!isSet(value) || shown.includes(path)) return [];
  if (!shown.some((other) => other.startsWith(`${path}.`))) return [path];
  return Object.entries(value).flatMap(([name, inner]) => omittedPaths(shown, `${path}.${name}`, inner));
}

/** Whether it is more than the zero value that the API returns for what is not set. @param {any} value @returns {boolean} */
function isSet(value) {
  return value && typeof value === "object" ? Object.values(value).some(isSet) : Boolean(value) && value !== "0s";
}

/** The names or positions of a map or list, with their items. @param {any} items @returns {[string, any][]} */
function rowsOf(items) {
  return (rowOrders.get(items) ?? Object.keys(items ?? {})).map((name) => [name, items[name]]);
}

/**
 * Why a form cannot show this JSON value, or null if it can.
 * @param {Field[]} fields @param {any} value @param {string} [owner] its path, for the message
 * @returns {string | null}
 */
export function typeProblem(fields, value, owner = "") {
  if (typeOf(value) !== "an object") return `${owner || "The JSON"} must be an object.`;
  for (const field of fields) {
    const problem = fieldProblem(field, value, owner);
    if (problem) return problem;
  }
  return null;
}

/** @param {Field} field @param {any} value @param {string} owner @returns {string | null} */
function fieldProblem(field, value, owner) {
  const [name, ...rest] = field.path.split(".");
  const [found, path] = [value[name], owner ? `${owner}.${name}` : name];
  if (found === undefined || found === null) return null;
  if (rest.length) return typeProblem([{ ...field, path: rest.join(".") }], found, path);
  const wanted = TYPES[field.kind ?? ""] ?? "a single value";
  if (typeOf(found) !== wanted) return `${path} must be ${wanted}.`;
  if (!("fields" in field)) return null;
  const problems = Object.entries(found).map(([key, item]) => typeProblem(field.fields, item ?? {}, `${path}.${key}`));
  return problems.find(Boolean) ?? null;
}

/** @param {unknown} value */
function typeOf(value) {
  if (Array.isArray(value)) return "a list";
  return typeof value === "object" ? "an object" : "a single value";
}

/** @param {string} one @param {object | undefined} taken */
function unusedName(one, taken) {
  let number = 1;
  while (taken && `${one}-${number}` in taken) number += 1;
  return `${one}-${number}`;
}

/** @param {any} value @param {string} path names with dots between */
function at(value, path) {
  return path.split(".").reduce((inner, name) => inner?.[name], value);
}

/**
 * A copy with another value at the path; an empty one is removed, and so is an object that is empty without it.
 * @param {any} value
 * @param {string} path
 * @param {any} changed
 * @returns {any}
 */
function withValue(value, path, changed) {
  const [name, ...rest] = path.split(".");
  const inner = rest.length ? withValue(value?.[name] ?? {}, rest.join("."), changed) : changed;
  const copy = { ...value, [name]: inner };
  if (isEmpty(inner)) delete copy[name];
  return copy;
}

/** @param {any} value */
function isEmpty(value) {
  return (
    value === undefined || value === "" || (typeof value === "object" && value !== null && !Object.keys(value).length)
  );
}
