/** The search works on a phone, leads to what it found, and says when it could not look. */

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { accessible, ask, browse, deregister, PHONE, register, until, visit } from "./browser.mjs";

async function search(page, text) {
  await visit(page, "nodes");
  await page.keyboard.press("Control+k");
  await page.getByRole("dialog").getByRole("combobox").fill(text);
}

browse(
  "a phone opens the search, and shows the chosen instance although it is the last of 60",
  async (page) => {
    for (let number = 10; number < 70; number += 1)
      await register("crowded", { Service: { ID: `many-${number}`, Service: "many", Port: 27000 + number } });
    await visit(page, "nodes");
    await page.getByRole("button", { name: "Search", exact: true }).tap();
    await page.keyboard.type("27069");
    const option = page.getByRole("option", { name: /^many at .*:27069/ });
    await option.waitFor();
    await accessible(page);
    await option.tap();
    const line = page.locator('[data-instance="crowded many-69"][open] > summary');
    await until(async () => {
      const { y, height } = await line.boundingBox();
      return y >= 0 && y + height <= PHONE.viewport.height;
    }, "it is in view");
    await deregister("crowded");
  },
  PHONE,
);

browse("the search finds an instance by ID, and by a host name that a key has too", async (page) => {
  const Service = { ID: "blue-7f3a", Service: "sought", Address: "vault.example", Port: 1, Tags: ["canary"] };
  await register("seeker", { Service, Check: { Name: "up", ServiceID: Service.ID, Status: "warning" } });
  await ask("/v1/kv/hosts/vault.example", "PUT", "x");
  for (const text of ["blue-7f3a", "vault.example"]) {
    await search(page, text);
    await page.getByRole("option", { name: /^sought at vault.example:1 warning · blue-7f3a · canary/ }).waitFor();
    await page.keyboard.press("Escape");
  }
  await ask("/v1/kv/hosts/vault.example", "DELETE");
  await deregister("seeker");
});

browse("Enter right after pasting a tag with a slash waits for the instance", async (page) => {
  await register("routed", { Service: { Service: "till", Tags: ["urlprefix-/till"] } });
  await visit(page, "nodes");
  await page.route("**/v1/internal/ui/nodes*", (route) => sleep(700).then(() => route.fallback()));
  await search(page, "urlprefix-/till");
  await page.keyboard.press("Enter");
  await page.waitForURL("**/services/till/instances/routed/till/health-checks");
  await deregister("routed");
});

browse("the search says that it could not look", async (page) => {
  await visit(page, "nodes");
  await page.route("**/v1/**", (route) => route.abort());
  await search(page, "payments");
  await page.getByText("Could not search instances, keys, nodes and services").waitFor();
  assert.equal(await page.getByText("Nothing matches").count(), 0);
  await page.unrouteAll();
  await page.getByRole("option", { name: "payments service" }).waitFor();
  await page.getByText("Could not search").waitFor({ state: "detached" });
});

browse("the search prefers the instance that serves, takes a node's name, and counts what it omits", async (page) => {
  for (let number = 10; number < 80; number += 1) {
    const Service = { Service: "ledger", Tags: ["scribe"] };
    const Check = { Name: "role", ServiceID: "ledger", Status: number === 77 ? "passing" : "critical" };
    await register(`desk${number}`, { Service, Check });
  }
  await visit(page, "nodes");
  await page.evaluate(() => dispatchEvent(new KeyboardEvent("keydown", { key: "K", ctrlKey: true })));
  const field = page.getByRole("dialog").getByRole("combobox");
  await field.fill("scribe");
  await page.getByText("20 more match.").waitFor();
  assert.match(await page.getByRole("dialog").getByRole("option").first().innerText(), /instance on desk77/);
  await field.fill("ledger desk42");
  assert.match(await page.getByRole("dialog").getByRole("option").innerText(), /instance on desk42/);
  for (let number = 10; number < 80; number += 1) await deregister(`desk${number}`);
});
