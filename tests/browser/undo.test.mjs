/** Undo works on a whole commit or refuses, and everything that the manual says can be undone can be. */

import assert from "node:assert/strict";
import { guarded, secured, visit } from "./browser.mjs";
import { button, manage } from "./editors.mjs";

const TXN_MAX = 64;
const lineOf = (page, hasText) => page.locator(".commits > li", { hasText });
const undo = (page, text) => lineOf(page, text).first().getByRole("button", { name: "Undo" }).click();
const keysUnder = async (prefix) => (await manage(`kv/${prefix}?keys`)) || [];

async function store(keys, value = "x") {
  const operations = keys.map((Key) => ({ KV: { Verb: "set", Key, Value: btoa(value) } }));
  for (let at = 0; at < keys.length; at += TXN_MAX) await manage("txn", "PUT", operations.slice(at, at + TXN_MAX));
}

for (const [where, size, path] of [
  ["in History", 250, () => "history"],
  ["in a filtered History", 2, (folder) => `history?kind=kv&about=${folder}b/`],
  ["on a folder's page", 400, (folder) => `kv/${folder}`],
])
  guarded(`Undo ${where} restores all of a deleted tree, and counts it`, async (page) => {
    const folder = `trial/whole-${size}/`;
    const keys = [..."abc"].flatMap((name) => Array.from({ length: size }, (_, at) => `${folder}${name}/${at}`));
    const total = keys.length.toLocaleString("en-GB");
    await store(keys);
    await manage(`kv/${folder}?recurse`, "DELETE");
    await visit(page, path(folder), secured);
    await undo(page, "keys deleted");
    await page.getByText(`This commit changed ${total} keys.`).waitFor();
    await button(page, `Roll back ${total} keys`).click();
    await page.getByText(`Rolled back: ${folder} (${total} keys)`).waitFor();
    assert.deepEqual(await keysUnder(folder), keys.toSorted());
    await manage(`kv/${folder}?recurse`, "DELETE");
  });

guarded("Earlier changes begins with the commit that the page cut", async (page) => {
  await store(Array.from({ length: 4 * TXN_MAX }, (_, at) => `trial/paged/${Math.floor(at / TXN_MAX)}/${at}`));
  await visit(page, "history?kind=kv&about=trial/paged/", secured);
  await page.getByRole("link", { name: "Earlier changes" }).click();
  await lineOf(page, "trial/paged/0/: 64 keys created").waitFor();
  await manage("kv/trial/paged/?recurse", "DELETE");
});

guarded("an import, which takes several commits, is undone from its first key", async (page) => {
  await store(["trial/imported/a", "trial/imported/b"], "before");
  for (const name of "abc") await manage(`kv/trial/imported/${name}`, "PUT", "imported");
  await visit(page, "kv/trial/imported/", secured);
  await undo(page, "trial/imported/a: changed");
  await button(page.getByRole("dialog"), "trial/imported/").click();
  await button(page, "Roll back 3 keys").click();
  await page.getByText("Rolled back: trial/imported/ (3 keys)").waitFor();
  const values = (await manage("kv/trial/imported/?recurse")).map(({ Value }) => atob(Value));
  assert.deepEqual(values, ["before", "before"]);
});

guarded("a deleted folder of one key is undone", async (page) => {
  await manage("kv/trial/lone/key", "PUT", "only");
  await manage("kv/trial/lone/?recurse", "DELETE");
  await visit(page, "history", secured);
  await undo(page, "trial/lone/key: deleted");
  await button(page, "Roll back 1 key").click();
  await page.getByText("Rolled back: trial/lone/key (1 key)").waitFor();
  assert.equal(await manage("kv/trial/lone/key?raw"), "only");
});

guarded("the undo of one key is refused if it would change a key whose name begins alike", async (page) => {
  for (const name of ["db", "db-host"]) await manage(`kv/trial/alike/${name}`, "PUT", name);
  await visit(page, "kv/trial/alike/", secured);
  await undo(page, "trial/alike/db: created");
  await page.getByRole("heading", { name: "Cannot roll trial/alike/db back" }).waitFor();
  assert.equal(await page.getByRole("button", { name: /^Roll back/ }).count(), 0);
});

guarded("the first of a key's 30 versions can be restored", async (page) => {
  for (let number = 1; number <= 30; number += 1) await manage("kv/trial/versioned", "PUT", `value ${number}`);
  await visit(page, "kv/trial/versioned/edit", secured);
  await button(page, "Earlier versions").click();
  await button(page, "Earlier versions").waitFor({ state: "detached" });
  await page.getByRole("button", { name: "Compare and roll back" }).last().click();
  await page.locator(".diff .added").getByText("value 1", { exact: true }).waitFor();
});

guarded("the preview of a large undo names first what it destroys", async (page) => {
  await store(Array.from({ length: 250 }, (_, at) => `trial/crowded/${at}`));
  await manage("kv/trial/crowded/?recurse", "DELETE");
  await store(["trial/crowded/99", "trial/crowded/new"], "later");
  await visit(page, "kv/trial/crowded/", secured);
  await undo(page, "keys deleted");
  const lines = page.getByRole("list", { name: "Keys" }).getByRole("listitem");
  assert.match(await lines.nth(0).innerText(), /crowded\/new\s+deleted/);
  assert.match(await lines.nth(1).innerText(), /crowded\/99\s+set back/);
});

guarded("the undo of one key shows its values, and says that it has changed since", async (page) => {
  for (const value of ["first", "second", "third"]) await manage("kv/trial/compared/key", "PUT", value);
  await visit(page, "kv/trial/compared/", secured);
  await lineOf(page, "changed").last().getByRole("button", { name: "Undo" }).click();
  await page.getByText("It has changed since.").waitFor();
  assert.deepEqual(await page.locator(".diff code").allInnerTexts(), ["third", "first"]);
  await button(page, "Roll back 1 key").click();
  await page.getByText("Rolled back: ").waitFor();
  assert.equal(await manage("kv/trial/compared/key?raw"), "first");
});
