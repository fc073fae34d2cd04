/** Each view has an address, so that a reload or a colleague gets the same view. */

import assert from "node:assert/strict";
import { accessible, agent, ask, browse, guarded, open, register, secured, settled } from "./browser.mjs";
import { button, manage } from "./editors.mjs";

/** Reloads, and requires the same address and the same texts in these elements. */
async function assertSurvivesReload(page, selector) {
  await settled(page);
  const view = async () => [page.url(), await page.locator(selector).allTextContents()];
  const before = await view();
  assert.ok(before[1].length > 0, page.url());
  await page.reload();
  await page.locator(selector).first().waitFor();
  await settled(page);
  assert.deepEqual(await view(), before);
}

async function search(page, path, text, at = agent) {
  await open(page, path, at);
  await page.getByRole("searchbox").fill(text);
  await assertSurvivesReload(page, ".row .main");
  assert.equal(await page.getByRole("searchbox").inputValue(), text);
}

browse("the search of a list is in its address", async (page) => {
  for (const [path, text] of Object.entries({ services: "pay", nodes: "data", intentions: "pay", kv: "settings" }))
    await search(page, path, text);
  await page.locator(".row .main").first().click();
  await page.waitForURL("**/edit?search=settings");
});

guarded("so is the search of tokens", (page) => search(page, "acls/tokens", "anonymous", secured));

guarded("a secret that is pasted into that search stays out of the address", async (page) => {
  const token = await manage("acl/token", "PUT", { Description: "Pasted" });
  const list = `${secured}/ui/dc1/acls/tokens`;
  await open(page, "acls/tokens", secured);
  await page.getByRole("searchbox").fill(token.AccessorID);
  await page.waitForURL(`${list}?search=${token.AccessorID}`);
  await page.getByRole("searchbox").fill(token.SecretID);
  await page.getByText("No token matches").waitFor();
  assert.equal(page.url(), list);
  assert.equal(await page.getByRole("searchbox").inputValue(), token.SecretID);
  await manage(`acl/token/${token.AccessorID}`, "DELETE");
});

browse("so are the search of instances, and the instance that was opened by hand", async (page) => {
  for (let number = 0; number < 12; number += 1) {
    const Check = { Name: `many-${number}`, ServiceID: `many-${number}`, Status: number ? "passing" : "critical" };
    await register("many-host", { Service: { ID: `many-${number}`, Service: "many" }, Check });
  }
  const list = `${agent}/ui/dc1/services/many/instances`;
  await open(page, "services/many/instances");
  await page.locator("details.instance[open]").waitFor();
  await page.getByRole("searchbox").fill("many-1");
  await page.waitForURL(`${list}?search=many-1`);
  const line = page.locator('[data-instance="many-host many-11"] > summary');
  await line.click();
  await page.waitForURL(`${list}/many-host/many-11/health-checks?search=many-1`);
  await assertSurvivesReload(page, "details.instance[open] > summary, details.instance > summary b");
  await line.click();
  await page.waitForURL(`${list}?search=many-1`);

  await open(page, "services/many/timeline");
  await button(page, "1 day").click();
  await assertSurvivesReload(page, '.timeline [aria-pressed="true"]');
  assert.match(page.url(), /span=86400$/);
  await ask("/v1/catalog/deregister", "PUT", { Node: "many-host" });
});

browse("so is the question whether a service may connect", async (page) => {
  await open(page, "intentions");
  await page.getByLabel("Source").fill("checkout");
  await page.getByLabel("Destination").fill("payments");
  await button(page, "Ask").click();
  await assertSurvivesReload(page, "output:not(:empty)");
});

guarded("the history is searched by name, author and text, beyond its first answer", async (page) => {
  const token = await manage("acl/token", "PUT", {
    Description: "Night shift",
    Policies: [{ Name: "global-management" }],
  });
  await fetch(`${secured}/v1/kv/sought/flag`, { method: "PUT", headers: { "X-Consul-Token": token.SecretID } });
  const Check = { Name: "disk", Status: "critical", Output: "quota exhausted" };
  await manage("catalog/register", "PUT", { Node: "filer", Address: "10.0.0.9", Check });
  await manage("catalog/deregister", "PUT", { Node: "filer" });
  for (let batch = 0; batch < 20; batch += 1)
    await manage(
      "txn",
      "PUT",
      Array.from({ length: 60 }, (_, at) => ({ KV: { Verb: "set", Key: `noise/${batch}/${at}` } })),
    );
  await open(page, "history", secured);
  await page.getByRole("searchbox").fill(`${token.SecretID} `);
  await page.waitForURL(`${secured}/ui/dc1/history?search=${token.SecretID.slice(0, 8)}`);
  for (const [text, found] of [
    ["sought/fl", "sought/flag"],
    ["night flag", "sought/flag"],
    ["QUOTA exhausted", "filer"],
    [token.AccessorID, "sought/flag"],
  ]) {
    await page.getByRole("searchbox").fill(text);
    await page.locator(".commits > li", { hasText: found }).waitFor();
    await page.getByText(/^[12] match(es)? in 1,\d{3} changes\./).waitFor();
  }
  await assertSurvivesReload(page, ".commits > li");
  await accessible(page);
  await page.route(/changes\?.*before=/, (route) => route.fulfill({ status: 500, body: "disk error" }));
  await page.reload();
  await page.getByText("Earlier changes could not be searched.").waitFor();
  await page.getByText(/^0 matches in the latest \d+ changes\./).waitFor();
  await manage("kv/noise/?recurse", "DELETE");
});
