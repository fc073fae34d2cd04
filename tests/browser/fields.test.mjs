/** In every form, a field that is read back changes nothing, and typing into one changes only that one. */

import assert from "node:assert/strict";
import { browse, visit } from "./browser.mjs";

const SEEDS = 20;
const SOURCES = `${import.meta.dirname}/../../pyconsul_agent/interfaces/http/ui`;

/** Runs in the page. Returns the number of fields that it tried, and what went wrong. */
async function tryAllForms(seeds) {
  const load = (path) => import(`/ui/sources/${path}.js`);
  const modules = await Promise.all(["model/forms", "parts/fields", "core/view", "model/content"].map(load));
  const { fieldsView, draw, isEqual, ...forms } = Object.assign({}, ...modules);
  const { CONFIG_FIELDS, AUTH_METHOD_FIELDS, QUERY_FIELDS, BINDING_RULE_FIELDS, IDENTITY_FIELDS } = forms;
  const all = { ...CONFIG_FIELDS, ...AUTH_METHOD_FIELDS, QUERY_FIELDS, BINDING_RULE_FIELDS, IDENTITY_FIELDS };
  const NAMES = ["2", "10", "v1", "blue one", "a,b", "constructor", "*"];
  const TEXTS = [...NAMES, " padded ", '"quoted"', 'say "a", b', "x=y", "ünï ☃", "<b>", "0", "\\"];
  let state = 0;
  const pick = (choices) => choices[((state = (state * 48271 + 1) % 2147483647) >> 4) % choices.length];
  const some = (choices) => [...new Set([0, 1, 2].map(() => pick(choices)))];
  const valueOf = (field) =>
    (
      ({
        tick: () => true,
        number: () => pick([0, 0.05, 7, 8080]),
        choice: () => pick(Object.keys(field.options).filter(Boolean)),
        lines: () => pick(["one\ntwo\n", "one\r\ntwo\r\n"]),
        words: () => some(TEXTS),
        texts: () => some(TEXTS),
        pairs: () => Object.fromEntries(some(TEXTS).map((name) => [name, pick(NAMES)])),
        list: () => [0, 1].map(() => objectOf(field.fields)),
        map: () => Object.fromEntries(some(NAMES).map((name) => [name, objectOf(field.fields)])),
      })[field.kind] ?? (() => pick(TEXTS))
    )();
  function objectOf(fields) {
    const object = { NotInTheForm: { kept: [pick(TEXTS)] } };
    for (const field of fields) {
      const names = field.path.split(".");
      names.slice(0, -1).reduce((inner, name) => (inner[name] ??= {}), object)[names.at(-1)] = valueOf(field);
    }
    return object;
  }
  const shownIn = (root) => [...root.querySelectorAll(":is(input, select, textarea):not([type=checkbox])")];
  const faults = [];
  let tried = 0;
  for (let seed = 1; seed <= seeds; seed += 1)
    for (const [form, fields] of Object.entries(all)) {
      state = seed;
      const root = document.createElement("form");
      let value = objectOf(fields);
      const show = () =>
        draw(
          root,
          fieldsView(fields, value, (changed) => (value = changed), []),
        );
      const enter = (input, text) => {
        input.value = text;
        for (const type of ["input", "change"]) input.dispatchEvent(new Event(type));
        show();
      };
      show();
      const fault = (input, what) => faults.push(`seed ${seed}, ${form}, ${input.ariaLabel}: ${what}`);
      for (const [place, input] of shownIn(root).entries()) {
        tried += 1;
        const before = value;
        enter(input, input.value);
        if (!isEqual(before, value)) fault(input, `${input.value} was not read back`);
        if (input.localName === "select") continue;
        const text = input.type === "number" ? "0.010" : input.ariaLabel.match(/claims/i) ? "a=b" : `${9000 - place}`;
        const expected = shownIn(root).map((other) => (other === input ? text : other.value));
        const previous = value;
        enter(input, text);
        if (
          !isEqual(
            expected,
            shownIn(root).map((other) => other.value),
          )
        )
          fault(input, "the form shows something else");
        if (isEqual(previous, value)) fault(input, "nothing was stored");
        if (!isEqual(before.NotInTheForm, value.NotInTheForm)) fault(input, "a hidden field changed");
      }
    }
  return { tried, faults };
}

browse("every field of every form keeps awkward values, and changes only itself", async (page) => {
  await visit(page, "nowhere");
  // The agent serves only a bundle, which exports nothing.
  await page.route("**/ui/sources/**", (route) =>
    route.fulfill({ path: `${SOURCES}/${route.request().url().split("/ui/sources/")[1]}` }),
  );
  const { tried, faults } = await page.evaluate(tryAllForms, SEEDS);
  assert.deepEqual(faults.slice(0, 10), []);
  assert.ok(tried > 100 * SEEDS, `only ${tried} fields were tried`);
});
