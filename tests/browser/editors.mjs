/** The test that every editor must pass, at the agent with ACLs. */

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { accessible, ask, guarded, primary, secured, settled, until, visit } from "./browser.mjs";

const REPLICATED = [
  ...["policies", "roles", "tokens"].map((list) => `acl/${list}`),
  ...["defaults", "resolver", "intentions"].map((kind) => `config/service-${kind}`),
];

/** Asks the agent with ACLs. In a secondary datacenter, it also waits until the replicas are current. */
export async function manage(path, method, body) {
  const request = () => ask(`/v1/${path}`, method, body, secured);
  if (!primary) return request();
  const result = method && (await request());
  const withoutIndex = (name, value) => (/Index$|Hash/.test(name) ? undefined : value);
  const listIn = async (list, dc) =>
    JSON.stringify(await ask(`/v1/${list}?dc=${dc}`, "GET", undefined, secured), withoutIndex);
  for (const list of REPLICATED)
    await until(async () => (await listIn(list, "dc1")) === (await listIn(list, primary)), `${list} is replicated`);
  return method ? result : request();
}

export const button = (page, name) => page.getByRole("button", { name, exact: true });

/** Long enough for a test to type into a form that shows cached data. */
const SLOW_READ_MS = 300;

function withoutIndexes({ ModifyIndex, Hash, UpdatedAt, ...fields }) {
  return fields;
}

/** Returns the operations on an object that is read, replaced and deleted at one path. */
export function storedAt(path, writePath = path) {
  const read = async () => [await manage(path)].flat()[0];
  return {
    read,
    change: async (fields) => manage(writePath, "PUT", { ...(await read()), ...fields }),
    remove: () => manage(path, "DELETE"),
  };
}

/**
 * `create` stores an object, and returns the `address` of its page with the operations of `storedAt`. The person types
 * into the input `label`, which sets `field`. Another client makes the two `changes`, which are to other fields.
 */
export function testEditor(
  noun,
  { create, changes, label = "Description", field = label, action = "Save", reveal, confirm },
) {
  guarded(`the ${noun} editor changes only what was typed`, async (page) => {
    const { address, read, change, remove } = await create();
    const input = page.getByLabel(label).last();
    const conflict = (verb) => page.getByText(`This ${noun} was ${verb} while you were editing.`);
    const writes = [];
    page.on("request", (request) => request.method() === "PUT" && writes.push(request.url()));
    const reopen = async () => {
      await visit(page, "nodes", secured);
      await visit(page, address, secured);
      await reveal?.(page);
      await input.waitFor();
    };
    const save = async () => {
      await button(page, action).click();
      if (confirm) await button(page, confirm).click();
    };
    const saveOnly = async (text) => {
      const before = await read();
      await save();
      await until(async () => (await read())[field] === text, `${text} is stored`);
      assert.deepEqual(withoutIndexes(await read()), withoutIndexes({ ...before, [field]: text }));
      await settled(page);
    };

    // An untouched form writes nothing.
    await reopen();
    await input.evaluate((element) => element.form.requestSubmit());
    await settled(page);
    assert.deepEqual(writes, []);

    // It is changed between two visits, and the person types as soon as there is a form.
    await reopen();
    await visit(page, "nodes", secured);
    await change(changes[0]);
    await page.route("**/v1/**", (route) => sleep(SLOW_READ_MS).then(() => route.fallback()));
    await page.goBack();
    await reveal?.(page);
    await input.fill("first");
    await page.unrouteAll({ behavior: "wait" });
    await saveOnly("first");

    // An edit outlasts a visit to another page. A dialog asks before it is left instead.
    await reopen();
    if (!(await page.getByRole("dialog").count())) {
      await input.fill("kept");
      await reopen();
      assert.equal(await input.inputValue(), "kept");
      const note = page.getByRole("status").filter({ hasText: "unsaved" });
      assert.match(await note.innerText(), /: kept/);
      assert.ok((await note.boundingBox()).y < (await input.boundingBox()).y);
      await accessible(page);
      await button(note, "Discard them").click();
      await note.waitFor({ state: "detached" });
      assert.equal(await input.inputValue(), "first");
    }

    // It is changed during an edit. The page is hidden, so only the save can find that out.
    await reopen();
    await input.fill("second");
    await setHidden(page, true);
    await change(changes[1]);
    await save();
    await conflict("changed").waitFor();
    await setHidden(page, false);
    assert.deepEqual([await input.inputValue(), writes.length], ["second", 1]);
    await accessible(page);
    await button(page, "Keep my changes").click();
    await saveOnly("second");

    // An open form follows the stored object.
    await reopen();
    await setHidden(page, true);
    await change({ [field]: "theirs" });
    await setHidden(page, false);
    await until(async () => (await input.inputValue()) === "theirs", "the form follows");

    // It is deleted during an edit.
    await input.fill("third");
    await setHidden(page, true);
    await remove();
    await save();
    await conflict("deleted").waitFor();
    await setHidden(page, false);
    await settled(page);
    assert.ok(await conflict("deleted").isVisible());
    assert.deepEqual([await input.inputValue(), writes.length], ["third", 2]);
    await button(page, "Discard my changes").click();
    await conflict("deleted").waitFor({ state: "detached" });
  });
}

/** A hidden page stops its queries, and repeats them when it is shown again. */
function setHidden(page, isHidden) {
  return page.evaluate((value) => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  }, isHidden);
}
