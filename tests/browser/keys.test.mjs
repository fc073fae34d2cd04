/** Keys and their values. */

import assert from "node:assert/strict";
import { ask, browse, open, save } from "./browser.mjs";

browse("create a key, never over another, edit JSON, delete", async (page) => {
  await ask("/v1/kv/trial/?recurse", "DELETE");
  await open(page, "kv/trial/create");
  await page.getByLabel("Name").fill("trial/a.json");
  await page.getByLabel("Value").fill('{"a": 1}');
  await page.getByRole("button", { name: "Store the key" }).click();
  await page.waitForURL("**/kv/trial/a.json/edit");
  assert.equal(await ask("/v1/kv/trial/a.json?raw"), '{"a": 1}');
  const value = page.getByLabel("Value of trial/a.json");
  await value.fill('{"a": }');
  await page.getByText("Not valid JSON").waitFor();
  await page.keyboard.press("Control+s");
  await page.getByRole("button", { name: "Store invalid JSON" }).waitFor();
  await page.keyboard.press("Enter");
  await page.locator("dialog").waitFor({ state: "detached" });
  assert.equal(await ask("/v1/kv/trial/a.json?raw"), '{"a": 1}');
  await value.fill('{"a": 2}');
  await save(page);
  await page.getByText("trial/a.json was stored").last().waitFor();
  await page.waitForFunction(() => document.querySelector(".form .primary")?.disabled);
  assert.equal(await ask("/v1/kv/trial/a.json?raw"), '{"a": 2}');
  await open(page, "kv/trial/create");
  await page.getByLabel("Name").fill("trial/a.json");
  await page.getByRole("button", { name: "Store the key" }).click();
  await page.getByText("Key trial/a.json already exists.").waitFor();
  await open(page, "kv/trial/a.json/edit");
  await page.getByRole("button", { name: "Delete" }).click();
  await page.getByRole("button", { name: "Delete the key" }).click();
  await page.waitForURL("**/kv/trial/");
});

browse("a key expires, also after an edit, until its expiry is removed", async (page) => {
  await ask("/v1/kv/trial/brief", "DELETE");
  await open(page, "kv/trial/create");
  await page.getByLabel("Name").fill("trial/brief");
  await page.getByLabel("Expire after").fill("1h");
  await page.getByRole("button", { name: "Store the key" }).click();
  await page.getByText("Expires in 59 min").waitFor();
  await page.getByLabel("Value of trial/brief").fill("edited");
  await save(page);
  await page.getByText("trial/brief was stored").last().waitFor();
  await page.waitForFunction(() => document.querySelector(".form .primary")?.disabled);
  assert.equal((await ask("/v1/kv-expiry/trial/brief"))[0].ExpireAfter, "1h0m0s");
  await page.getByLabel("Expire after").fill("");
  await save(page);
  await page.getByText("Expires in").waitFor({ state: "detached" });
  assert.deepEqual(await ask("/v1/kv-expiry/trial/brief"), []);
});

browse("somebody else's change is shown, not overwritten", async (page) => {
  await ask("/v1/kv/trial/both", "PUT", "first");
  await open(page, "kv/trial/both/edit");
  const value = page.getByLabel("Value of trial/both");
  await value.fill("mine");
  await ask("/v1/kv/trial/both", "PUT", "theirs");
  await page.getByText("This key was changed while you were editing.").waitFor();
  assert.equal(await value.inputValue(), "mine");
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByText("Nothing was saved").waitFor();
  assert.equal(await ask("/v1/kv/trial/both?raw"), "theirs");
  await page.getByRole("button", { name: "Keep my changes" }).click();
  await save(page);
  await page.getByText("trial/both was stored").waitFor();
  assert.equal(await ask("/v1/kv/trial/both?raw"), "mine");
});

browse("a folder is deleted only by its name", async (page) => {
  for (const name of "abcdefg") await ask(`/v1/kv/trial/many/${name}`, "PUT", name);
  await open(page, "kv/trial/many/");
  await page.getByText("7 keys in this folder").waitFor();
  await page.getByRole("button", { name: "Delete the folder" }).click();
  const yes = page.getByRole("button", { name: "Delete 7 keys" });
  assert.ok(await yes.isDisabled());
  await page.locator("dialog input").fill("trial/many/");
  await yes.click();
  await page.waitForURL("**/kv/trial/");
  assert.equal(await ask("/v1/kv/trial/many/?keys"), "");
});

browse("any letters in a name", async (page) => {
  for (const [key, value] of [
    ["100%", "percent"],
    ["ключ с пробелом", "значение ✓"],
  ]) {
    await open(page, "kv/strange/");
    await page.locator(".row a", { hasText: key }).click();
    await page.waitForFunction((wanted) => document.querySelector("textarea")?.value === wanted, value);
  }
});

browse("who holds the lock", async (page) => {
  await open(page, "kv/locks/etl/leader/edit");
  await page.getByText("Locked by etl leader on data-01").waitFor();
});

browse("Windows line endings are kept, and mixed ones are read-only text", async (page) => {
  await ask("/v1/kv/trial/windows", "PUT", "a: 1\r\nb: 2\r\n");
  await open(page, "kv/trial/windows/edit");
  await page.getByLabel("Value of trial/windows").click();
  await page.keyboard.press("Control+Home");
  await page.keyboard.type("c: 3\n", { delay: 30 });
  await save(page);
  await page.getByText("trial/windows was stored").waitFor();
  assert.equal(await ask("/v1/kv/trial/windows?raw"), "c: 3\r\na: 1\r\nb: 2\r\n");
  await ask("/v1/kv/trial/windows", "PUT", "a: 1\r\nb: 2\n");
  await page.getByText("This value has mixed line endings").waitFor();
  assert.equal(await page.locator(".dump").textContent(), "a: 1\r\nb: 2\n");
});

browse("Ctrl K finds a key by a part of its name, or says that nothing matches", async (page) => {
  await ask("/v1/kv/trial/Salutation", "PUT", "hello");
  await open(page, "nodes");
  await page.keyboard.press("Control+k");
  await page.keyboard.type("salutx");
  await page.getByText("Nothing matches “salutx”.").waitFor();
  await page.keyboard.press("Backspace");
  await page.keyboard.press("Enter");
  await page.waitForURL("**/kv/trial/Salutation/edit");
});

browse("the search keeps its results during writes, and a failed read is not called empty", async (page) => {
  await ask("/v1/kv/steady/needle", "PUT", "1");
  await open(page, "kv");
  const names = /\/v1\/kv\/(steady\/\?keys|\?keys=?&dc)/;
  await page.route(names, (route) => route.fulfill({ status: 500, body: "disk error" }));
  await page.getByLabel("Search every key").fill("steady");
  await page.locator(".tree").getByText("disk error").waitFor();
  await page.getByLabel("Search every key").fill("");
  await page.getByRole("button", { name: "Open steady/" }).click();
  await page.getByText("steady/ could not be read. disk error").waitFor();
  await page.unroute(names);
  await page.getByRole("link", { name: "needle" }).waitFor();

  await page.getByLabel("Search every key").fill("steady");
  await page.getByRole("link", { name: "steady/needle" }).waitFor();
  await page.evaluate(() => {
    const note = () => (window.hasVanished ||= !document.querySelector(".tree").textContent.includes("steady/needle"));
    new MutationObserver(note).observe(document.body, { subtree: true, childList: true });
  });
  await ask("/v1/kv/steady/pin", "PUT", "1");
  await page.getByRole("link", { name: "steady/pin" }).waitFor();
  assert.ok(!(await page.evaluate(() => window.hasVanished)));
});
