/** The keyboard alone suffices for the main ways. */

import assert from "node:assert/strict";
import { ask, browse, open, settled, until } from "./browser.mjs";

/** Presses a key until something has the focus. */
async function pressUntil(page, key, locator) {
  for (let presses = 0; presses < 60; presses += 1) {
    await page.keyboard.press(key);
    if (await locator.evaluate((element) => element === document.activeElement)) return;
  }
  assert.fail(`60 times ${key} did not lead there`);
}

browse("a key is found, changed and stored", async (page) => {
  await ask("/v1/kv/trial/by-keyboard", "PUT", "before");
  await open(page, "overview");
  await page.keyboard.press("Control+k");
  await page.keyboard.type("key/value");
  await page.keyboard.press("Enter");
  await page.waitForURL("**/kv");
  await page.getByRole("searchbox").waitFor();
  await page.keyboard.press("/");
  await page.keyboard.type("by-keyboard");
  await page.locator(".found", { hasText: "1 key" }).waitFor();
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("Enter");
  await page.getByLabel("Value of trial/by-keyboard").waitFor();
  await page.keyboard.press("ArrowRight");
  await page.keyboard.press("Control+a");
  await page.keyboard.type("after");
  await page.keyboard.press("Control+s");
  await page.getByRole("button", { name: "Store the change" }).waitFor();
  await page.keyboard.press("Enter");
  await until(async () => (await ask("/v1/kv/trial/by-keyboard?raw")) === "after", "stored");
});

browse("an intention is made and deleted", async (page) => {
  await open(page, "intentions");
  await settled(page);
  await pressUntil(page, "Tab", page.getByRole("link", { name: "New intention" }));
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { name: "New intention" }).waitFor();
  await page.keyboard.type("keyboard");
  await page.keyboard.press("Tab");
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("Tab");
  await page.keyboard.type("vault");
  await page.keyboard.press("Enter");
  const path = "/v1/connect/intentions/exact?source=keyboard&destination=vault";
  await until(async () => (await ask(path)).Action === "deny", "stored");
  await page.getByRole("searchbox").waitFor();
  await page.keyboard.press("/");
  await page.keyboard.type("keyboard");
  await page.waitForFunction(() => document.querySelectorAll(".rows .row").length === 1);
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("Tab");
  await page.keyboard.press("Enter");
  await pressUntil(page, "Tab", page.getByRole("button", { name: "Delete it" }));
  await page.keyboard.press("Enter");
  await until(async () => !(await ask(path)).Action, "deleted");
});

browse("an instance is taken out for maintenance, and a dialog gives the focus back", async (page) => {
  await ask("/v1/agent/service/register", "PUT", { ID: "by-keyboard", Name: "by-keyboard", Port: 7000 });
  await open(page, "services/by-keyboard/instances");
  await settled(page);
  const button = page.getByRole("button", { name: "Take out for maintenance" });
  await pressUntil(page, "Tab", button);
  await page.keyboard.press("Enter");
  // The dialog opens only after the page has read the service's health. Earlier keys would go to the button.
  const reason = page.getByRole("textbox", { name: "Reason" });
  await reason.waitFor();
  await page.keyboard.press("Escape");
  assert.ok(await button.evaluate((element) => element === document.activeElement));
  await page.keyboard.press("Enter");
  await reason.waitFor();
  await page.keyboard.type("new disk");
  await page.keyboard.press("Enter");
  await page.getByRole("button", { name: "Bring back into service" }).waitFor();
  assert.equal((await ask("/v1/agent/checks"))["_service_maintenance:by-keyboard"].Notes, "new disk");
  await ask("/v1/agent/service/deregister/by-keyboard", "PUT");
});

browse("a button pressed twice while the agent is slow opens one dialog", async (page) => {
  await ask("/v1/agent/service/register", "PUT", { ID: "pressed-twice", Name: "pressed-twice", Port: 7001 });
  await open(page, "services/pressed-twice/instances");
  await settled(page);
  const held = [];
  await page.route("**/v1/catalog/node-services/*", (route) => held.push(route));
  await page.getByRole("button", { name: "Take out for maintenance" }).focus();
  await page.keyboard.press("Enter");
  await page.keyboard.press("Enter");
  await until(() => held.length === 2, "both presses have sent a request");
  await Promise.all(held.map((route) => route.fallback()));
  await settled(page);
  assert.equal(await page.locator("dialog[open]").count(), 1);
  await ask("/v1/agent/service/deregister/pressed-twice", "PUT");
});
