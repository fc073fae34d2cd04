/** Config entries and intentions are saved and restored alike in every datacenter, and a real conflict is found. */

import assert from "node:assert/strict";
import { guarded, primary, secured, until, visit } from "./browser.mjs";
import { button, manage } from "./editors.mjs";

const store = (Name, Protocol) => manage("config", "PUT", { Kind: "service-defaults", Name, Protocol });
const protocolOf = async (name) => (await manage(`config/service-defaults/${name}`)).Protocol;

async function undoLatest(page, path, change) {
  await visit(page, `config/${path}`, secured);
  await page.locator(".commits > li", { hasText: change }).first().getByRole("button", { name: "Undo" }).click();
  await page.getByRole("heading", { name: /^Restore the / }).waitFor();
}

guarded("an entry is saved, and that is undone", async (page) => {
  await store("restored", "http");
  await visit(page, "config/service-defaults/restored", secured);
  await page.getByLabel("Protocol").selectOption("grpc");
  await button(page, "Save").click();
  await until(async () => (await protocolOf("restored")) === "grpc", "saved");
  await undoLatest(page, "service-defaults/restored", "changed");
  assert.doesNotMatch(await page.getByRole("dialog").innerText(), /changed since/);
  await button(page, "Restore it").click();
  await page.getByText(/^Restored: /).waitFor();
  assert.equal(await protocolOf("restored"), "http");
});

const inPrimary = primary ? () => {} : guarded;
const inSecondary = primary ? guarded : () => {};

inPrimary("the creation of an entry is undone, with a note on later changes", async (page) => {
  for (const protocol of ["http", "grpc"]) await store("unborn", protocol);
  await undoLatest(page, "service-defaults/unborn", "created");
  await page.getByText("It has changed since.").waitFor();
  await button(page, "Delete the entry").click();
  await page.getByText(/^Restored: /).waitFor();
  assert.equal(await protocolOf("unborn"), undefined);
});

guarded("an entry that changes during the preview is not restored", async (page) => {
  for (const protocol of ["http", "grpc"]) await store("contested", protocol);
  await undoLatest(page, "service-defaults/contested", "changed");
  await store("contested", "http2");
  await button(page, "Restore it").click();
  await page.getByText("It was just changed by another client").waitFor();
  assert.equal(await protocolOf("contested"), "http2");
});

guarded("a deleted intention comes back, and the preview does not promise its ID", async (page) => {
  const create = (SourceName) =>
    manage("connect/intentions", "POST", { SourceName, DestinationName: "renumbered", Action: "allow" });
  const read = (source) => manage(`connect/intentions/exact?source=${source}&destination=renumbered`);
  const [kept, lost] = [await create("kept"), await create("lost")];
  await manage(`connect/intentions/${lost.ID}`, "DELETE");
  await undoLatest(page, "service-intentions/renumbered", "from lost: allowed → no intention");
  const preview = await page.getByRole("dialog").innerText();
  assert.match(preview, /The intentions from lost do not get their earlier IDs back/);
  assert.ok(!preview.includes(lost.ID));
  await button(page, "Restore it").click();
  await page.getByText(/^Restored: /).waitFor();
  assert.deepEqual([(await read("lost")).Action, (await read("kept")).ID], ["allow", kept.ID]);
});

inSecondary("a first copy has no undo, and a copied change leads to the primary's history", async (page) => {
  for (const protocol of ["http", "grpc"]) await store("copied", protocol);
  await undoLatest(page, "service-defaults/copied", "changed");
  await page.getByText(`This is written in ${primary}, and applies in every datacenter.`).waitFor();
  await button(page, "Cancel").click();
  const first = page.locator(".commits > li", { hasText: "first copied" });
  assert.equal(await first.getByRole("button", { name: "Undo" }).count(), 0);
  await first.getByRole("link", { name: `${primary}, whose history has the author` }).click();
  await page.waitForURL(`**/ui/${primary}/history?kind=config&about=copied`);
  await page.locator(".commits > li", { hasText: "copied: created" }).waitFor();
});

inSecondary("a save names the primary datacenter if that cannot be reached", async (page) => {
  await store("cut-off", "http");
  const refusal = { status: 500, body: "rpc error getting client: failed to get conn: dial tcp: connection refused" };
  const goesToPrimary = (request) => request.method() !== "GET" || request.url().includes(`dc=${primary}`);
  await page.route("**/v1/config**", (route) =>
    goesToPrimary(route.request()) ? route.fulfill(refusal) : route.fallback(),
  );
  const sentence = `The primary datacenter ${primary}, where this is stored, cannot be reached.`;
  await visit(page, "config/service-defaults/cut-off", secured);
  await page.getByLabel("Protocol").selectOption("grpc");
  await button(page, "Save").click();
  await page.getByText(sentence).waitFor();
  await visit(page, "config/create", secured);
  await page.getByLabel("Service or gateway").fill("unsent");
  await button(page, "Store it").click();
  await page.getByText(sentence).waitFor();
});

inSecondary("the primary's exports are neither changed nor taken for this datacenter's", async (page) => {
  const path = `config/exported-services/default?dc=${primary}`;
  const refusal = page.getByText(`Only the primary datacenter ${primary} can export services`);
  await visit(page, "config/create", secured);
  await page.getByLabel("Kind").selectOption("exported-services");
  await button(page, "Add a service").click();
  await page.getByLabel("Service of service 1").fill("web");
  await button(page, "Store it").click();
  await refusal.waitFor();

  const Services = [{ Name: "billing", Consumers: [{ Peer: "office" }] }];
  await manage(`config?dc=${primary}`, "PUT", { Kind: "exported-services", Name: "default", Services });
  await manage("peering/token", "POST", { PeerName: "office", ServerExternalAddresses: ["127.0.0.1:8503"] });
  await visit(page, "peers/office", secured);
  await button(page, "Export a service").click();
  await page.getByRole("dialog").getByLabel("Service").fill("web");
  await button(page, "Export").click();
  await refusal.waitFor();
  assert.deepEqual((await manage(path)).Services, Services);
  await button(page, "Cancel").click();
  await button(page, "Delete").click();
  assert.doesNotMatch(await page.getByRole("dialog", { name: /^Delete the peering/ }).innerText(), /billing/);
  await manage(path, "DELETE");
});

inSecondary("the history's filter by author says what each replication copies", async (page) => {
  await store("filtered", "http");
  await visit(page, "history", secured);
  await page.getByRole("combobox", { name: /^By/ }).selectOption({ label: "replication of config entries" });
  await page.waitForURL(/actor=leader%3Areplication-of-config-entries/);
});
