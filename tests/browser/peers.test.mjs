/** The Peers page. The server of dc2 generates a token, and the lone server with ACLs establishes the peering. */

import assert from "node:assert/strict";
import {
  accessible,
  ask,
  guarded,
  large,
  management,
  MARKUP,
  open,
  PHONE,
  secured,
  settled,
  until,
} from "./browser.mjs";

const EXPORTS = { Kind: "exported-services", Name: "default" };

function registerLedger(Status) {
  const Service = { ID: "ledger-1", Service: "ledger", Port: 5432, Tags: [MARKUP] };
  const Check = { Name: "up", ServiceID: "ledger-1", Status };
  return ask("/v1/catalog/register", "PUT", { Node: "far", Address: "192.0.2.7", Service, Check }, large);
}

async function logIn(page, secret) {
  await page.evaluate((given) => sessionStorage.setItem("consul:token", given), secret);
  await open(page, "peers", secured);
}

async function fitsAPhone(page) {
  const size = page.viewportSize();
  await page.setViewportSize(PHONE.viewport);
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));
  await page.setViewportSize(size);
}

guarded("a peering is made, shows imported health and its own failure, and is deleted", async (page) => {
  const dialog = page.getByRole("dialog");
  await registerLedger("passing");
  await ask("/v1/config", "PUT", { ...EXPORTS, Services: [{ Name: "ledger", Consumers: [{ Peer: "shop" }] }] }, large);

  await page.goto(`${large}/ui/dc2/peers`);
  await page.getByText("No peers yet").waitFor();
  await page.getByRole("button", { name: "Generate a token" }).click();
  await dialog.getByLabel("Name of the peer").fill("shop");
  await dialog.getByRole("button", { name: "Generate" }).click();
  const token = await dialog.getByRole("textbox", { name: /^Peering token/ }).inputValue();
  await dialog.getByRole("button", { name: "Close" }).click();
  await page.getByRole("row", { name: /^shop PENDING the token has not been used/ }).waitFor();

  await open(page, "peers", secured);
  await page.getByRole("button", { name: "Establish a peering" }).click();
  await dialog.getByLabel("Name of the peer").fill("office");
  await dialog.getByRole("textbox", { name: /^Peering token/ }).fill("no token");
  await dialog.getByRole("button", { name: "Establish" }).click();
  await dialog.getByRole("alert").waitFor();
  await accessible(page);
  await dialog.getByRole("textbox", { name: /^Peering token/ }).fill(token);
  await dialog.getByRole("button", { name: "Establish" }).click();
  await page.getByRole("row", { name: /^office ACTIVE \d+ s 1 0$/ }).waitFor();

  await page.getByRole("link", { name: "office" }).click();
  await page.getByRole("region", { name: "Imported services" }).waitFor();
  await accessible(page);
  await page.getByRole("link", { name: "ledger" }).click();
  await page.getByRole("row", { name: /^ledger-1 passing far 192\.0\.2\.7:5432/ }).waitFor();
  await registerLedger("critical");
  await page.getByRole("row", { name: /^ledger-1 critical/ }).waitFor();
  await page.getByText(MARKUP).waitFor();
  assert.equal(await page.getByText("as last seen").count(), 0);

  // A real failure takes 40 seconds. Like this response, it leaves the index as it is.
  const response = await fetch(`${secured}/v1/peerings`, { headers: { "X-Consul-Token": management } });
  const [active] = await response.json();
  const json = [{ ...active, State: "FAILING", StreamStatus: { ...active.StreamStatus, Cause: MARKUP } }];
  const headers = { "X-Consul-Index": response.headers.get("X-Consul-Index") };
  await page.route("**/v1/peerings*", (route) => route.fulfill({ json, headers }));
  await page.getByText("is FAILING. The health of its services is shown as last seen").waitFor();
  await accessible(page);
  await fitsAPhone(page);
  await page.getByRole("link", { name: "Peers" }).click();
  await page
    .getByRole("row", { name: /^office FAILING/ })
    .getByText(MARKUP)
    .waitFor();
  await page.getByText("as last seen").waitFor();
  assert.equal(await page.locator("x-evil").count(), 0);
  await fitsAPhone(page);
  await page.unrouteAll({ behavior: "ignoreErrors" });

  const policy = await ask("/v1/acl/policy", "PUT", { Name: "peering-reader", Rules: 'peering = "read"' }, secured);
  const reader = await ask("/v1/acl/token", "PUT", { Policies: [{ ID: policy.ID }] }, secured);
  await logIn(page, reader.SecretID);
  await page.getByRole("link", { name: "office" }).waitFor();
  await settled(page);
  assert.equal(await page.getByRole("button", { name: /Generate|Establish/ }).count(), 0);
  await page.getByRole("link", { name: "office" }).click();
  await page.getByRole("link", { name: "ledger" }).waitFor();
  assert.equal(await page.getByRole("button", { name: "Delete" }).count(), 0);

  await logIn(page, management);
  await page.getByRole("link", { name: "office" }).click();
  await page.getByRole("button", { name: "Delete" }).click();
  await dialog.getByRole("textbox").fill("office");
  await dialog.getByRole("button", { name: "Delete" }).click();
  await page.getByText("No peers yet").waitFor();

  // The other test files use the same agents.
  await ask(`/v1/acl/token/${reader.AccessorID}`, "DELETE", undefined, secured);
  await ask(`/v1/acl/policy/${policy.ID}`, "DELETE", undefined, secured);
  await ask("/v1/peering/shop", "DELETE", undefined, large);
  await ask("/v1/config/exported-services/default", "DELETE", undefined, large);
  await ask("/v1/catalog/deregister", "PUT", { Node: "far" }, large);
});

guarded(
  "a service is exported on its peer's page, and the export is named when it outlives the peering",
  async (page) => {
    const press = (name) => page.getByRole("dialog").last().getByRole("button", { name, exact: true }).click();
    const stored = async () => (await ask("/v1/config/exported-services/default", "GET", undefined, secured)).Services;
    const other = { Name: "billing", Consumers: [{ Peer: "other" }] };
    await ask("/v1/config", "PUT", { ...EXPORTS, Services: [other] }, secured);
    await ask("/v1/peering/token", "POST", { PeerName: "reused", ServerExternalAddresses: ["10.0.0.9:8503"] }, secured);
    await open(page, "peers/reused", secured);
    await page.getByRole("button", { name: "Export a service" }).click();
    await page.getByRole("dialog").getByLabel("Service").fill("billing");
    await press("Export");
    await page.getByRole("region", { name: "Exported services" }).getByRole("link", { name: "billing" }).waitFor();
    assert.deepEqual(await stored(), [{ Name: "billing", Consumers: [{ Peer: "other" }, { Peer: "reused" }] }]);

    const sentence = "exports billing to any peering named reused.";
    await page.getByRole("button", { name: "Delete" }).click();
    await page.getByText(sentence).waitFor();
    await page.getByRole("dialog").getByRole("textbox").fill("reused");
    await press("Delete");
    const isGone = async () => !(await ask("/v1/peering/reused", "GET", undefined, secured)).Name;
    await until(isGone, "the peering is gone");
    await page.getByRole("button", { name: "Establish a peering" }).click();
    await page.getByLabel("Name of the peer").fill("reused");
    await page.getByRole("textbox", { name: /^Peering token/ }).fill("never sent");
    await press("Establish");
    await page.getByText(sentence).waitFor();
    await press("Cancel");
    await page.getByText("No peering was created.").waitFor();
    await press("Cancel");
    await page.getByRole("button", { name: "Generate a token" }).click();
    await page.getByLabel("Name of the peer").fill("reused");
    await page.getByLabel("External addresses").fill("10.0.0.9:8503");
    await press("Generate");
    await page.getByRole("dialog", { name: "The token for reused" }).getByText(sentence).waitFor();
    await press("Close");
    await ask("/v1/peering/reused", "DELETE", undefined, secured);

    await ask("/v1/config/exported-services/default", "DELETE", undefined, secured);
    await open(page, "config/create", secured);
    await page.getByLabel("Kind").selectOption("exported-services");
    await page.getByRole("button", { name: "Add a service" }).click();
    await page.getByLabel("Service of service 1").fill("billing");
    await page.getByRole("button", { name: "Add a peer" }).click();
    await page.getByLabel("Peer of peer 1").fill("other");
    await page.getByRole("button", { name: "Store it" }).click();
    await page.waitForURL("**/config/exported-services/default");
    assert.deepEqual(await stored(), [other]);
    await ask("/v1/config/exported-services/default", "DELETE", undefined, secured);
  },
);
