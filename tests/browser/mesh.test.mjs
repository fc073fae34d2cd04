/** Intentions, config entries and prepared queries. */

import assert from "node:assert/strict";
import { accessible, ask, browse, open, until } from "./browser.mjs";

browse("intentions: create, ask, change, delete", async (page) => {
  await open(page, "intentions");
  await page.getByRole("link", { name: "New intention" }).click();
  await page.getByLabel("From").fill("trial");
  await page.getByLabel("may not connect to").check();
  await page.getByLabel("To", { exact: true }).fill("vault");
  await page.getByRole("button", { name: "Store it" }).click();
  const row = page.locator(".row", { hasText: "trial" });
  await row.getByText("denied").waitFor();
  await page.getByLabel("Source").fill("trial");
  await page.getByLabel("Destination").fill("vault");
  await page.getByRole("button", { name: "Ask" }).click();
  await page.getByText("No, trial may not connect to vault.").waitFor();
  await row.locator("a").click();
  await page.getByLabel("may connect to").check();
  await page.getByRole("button", { name: "Store it" }).click();
  await row.getByText("allowed").waitFor();
  await row.getByRole("button", { name: "Delete" }).click();
  await page.getByRole("button", { name: "Delete it" }).click();
  await row.waitFor({ state: "detached" });
});

browse("config entries: create, change, delete", async (page) => {
  await ask("/v1/config/service-defaults/trial", "DELETE");
  await open(page, "config/create");
  await page.getByRole("button", { name: "JSON" }).click();
  await page
    .getByLabel("Entry", { exact: true })
    .fill('{"Kind": "service-defaults", "Name": "trial", "Protocol": "http"}');
  await page.getByRole("button", { name: "Store it" }).click();
  await page.waitForURL("**/config/service-defaults/trial");
  await page.getByRole("button", { name: "JSON" }).click();
  const text = page.getByLabel("service-defaults trial");
  await text.fill((await text.inputValue()).replace('"http"', '"grpc"'));
  await page.getByRole("button", { name: "Save" }).click();
  await until(async () => (await ask("/v1/config/service-defaults/trial")).Protocol === "grpc", "stored");
  await ask("/v1/config", "PUT", { Kind: "service-defaults", Name: "trial", Protocol: "http2" });
  await until(async () => (await text.inputValue()).includes('"http2"'), "a later version, still as JSON");
  await page.getByRole("button", { name: "Delete" }).click();
  await page.getByRole("button", { name: "Delete the entry" }).click();
  await page.waitForURL("**/ui/dc1/config");
});

browse("config entries: the list names no setting that is off", async (page) => {
  assert.equal((await ask("/v1/config/ingress-gateway/shop-gateway")).TLS.Enabled, false);
  await open(page, "config");
  assert.equal(await page.locator("li", { hasText: "shop-gateway" }).locator(".soft").textContent(), "Listeners 1");
});

browse("prepared queries: create, run, delete", async (page) => {
  await open(page, "queries/create");
  await page.getByRole("button", { name: "JSON" }).click();
  await page
    .getByLabel("Query", { exact: true })
    .fill('{"Name": "trial", "Service": {"Service": "postgres", "OnlyPassing": true}}');
  await page.getByRole("button", { name: "Store it" }).click();
  await page.getByRole("button", { name: "Run it" }).click();
  await page.getByText("4 instances from dc1").waitFor();
  await page.getByRole("button", { name: "Delete" }).click();
  await page.getByRole("button", { name: "Delete the query" }).click();
  await page.waitForURL("**/ui/dc1/queries");
});

browse("config entries: a form that keeps what it does not show", async (page) => {
  const stored = { Kind: "service-resolver", Name: "trial", LoadBalancer: { Policy: "random" } };
  await ask("/v1/config", "PUT", stored);
  await open(page, "config/service-resolver/trial");
  await page.getByRole("button", { name: "Add a subset" }).click();
  // Two edits before the form is drawn again: neither may undo the other.
  await page.getByLabel("Name of subset 1").evaluate((name) => {
    name.value = "v2";
    name.dispatchEvent(new Event("change"));
    document.querySelector('[aria-label="Connect timeout"]').dispatchEvent(new Event("input"));
  });
  await page.getByLabel("Filter of").fill('"v2" in Service.Tags');
  await page.getByLabel("Default subset").fill("v2");
  await accessible(page);
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByText("Stored").last().waitFor();
  const entry = await ask("/v1/config/service-resolver/trial");
  assert.deepEqual(entry.Subsets.v2.Filter, '"v2" in Service.Tags');
  assert.deepEqual([entry.DefaultSubset, entry.LoadBalancer.Policy], ["v2", "random"]);
  await page.getByRole("button", { name: "JSON" }).click();
  assert.match(await page.getByLabel("service-resolver trial").inputValue(), /"DefaultSubset": "v2"/);
  await ask("/v1/config/service-resolver/trial", "DELETE");
});

browse("prepared queries: create by the form", async (page) => {
  await open(page, "queries/create");
  await page.getByLabel("Name").fill("by-form");
  await page.getByLabel("Service", { exact: true }).fill("postgres");
  await page.getByLabel("Tags").fill("primary");
  await page.getByRole("button", { name: "Store it" }).click();
  await page.getByRole("heading", { name: "by-form" }).waitFor();
  const [query] = (await ask("/v1/query")).filter((candidate) => candidate.Name === "by-form");
  assert.deepEqual([query.Service.Service, query.Service.Tags], ["postgres", ["primary"]]);
  await ask(`/v1/query/${query.ID}`, "DELETE");
});

browse("a link to one intention opens it, from a service and in Consul's own form", async (page) => {
  await open(page, "services/payments/instances");
  await page.getByRole("link", { name: "checkout may connect to" }).click();
  await page.getByRole("heading", { name: "Change the intention" }).waitFor();
  assert.equal(await page.getByLabel("From").inputValue(), "checkout");
  await open(page, "intentions/default:checkout:default:payments");
  await page.getByRole("heading", { name: "Change the intention" }).waitFor();
  assert.equal(await page.getByLabel("To", { exact: true }).inputValue(), "payments");
});

browse(
  "a service shows what it connects to and who connects to it, and which one an intention denies",
  async (page) => {
    await open(page, "services/admin/instances");
    const upstreams = page.getByRole("region", { name: "Upstreams" });
    await upstreams.getByText("denied by intentions").waitFor();
    await upstreams.getByRole("link", { name: "postgres" }).click();
    await page.waitForURL("**/services/postgres/instances");
    const downstreams = page.getByRole("region", { name: "Downstreams" });
    await downstreams.locator("li", { hasText: "admin" }).getByText("denied by intentions").waitFor();
  },
);

browse("a gateway shows the services behind it", async (page) => {
  await open(page, "services/shop-gateway/instances");
  await page.getByRole("region", { name: "Services behind it" }).getByRole("link", { name: "storefront" }).waitFor();
  await page.getByText("shop.example.com:8080").waitFor();
  await accessible(page);
  await open(page, "services/storefront/instances");
  await page.getByText(/^storefront\.ingress\./).waitFor();
});

browse("gateways: a route says why it is not served, until its gateway exists", async (page) => {
  const Rules = [{ Services: [{ Name: "storefront" }] }];
  const route = { Kind: "http-route", Name: "trial-route", Parents: [{ Name: "edge" }], Rules };
  await ask("/v1/config", "PUT", route);
  await open(page, "gateways");
  await page.getByRole("row", { name: /shop-gateway ingress-gateway/ }).waitFor();
  const row = page.getByRole("row", { name: /trial-route/ });
  await row.getByText("edge: gateway was not found").waitFor();
  await accessible(page);
  const Listeners = [{ Name: "web", Port: 80, Protocol: "http" }];
  await ask("/v1/config", "PUT", { Kind: "api-gateway", Name: "edge", Listeners });
  await row.getByText("bound", { exact: true }).waitFor();
  await page.getByRole("row", { name: "edge api-gateway no instances accepted" }).waitFor();
  await ask("/v1/config/http-route/trial-route", "DELETE");
  await ask("/v1/config/api-gateway/edge", "DELETE");
});

browse("intentions: a peer's source and a JWT are shown, and are changed in their entry", async (page) => {
  await open(page, "config/create");
  await page.getByLabel("Kind").selectOption("jwt-provider");
  await page.getByLabel("Name", { exact: true }).fill("login");
  await page.getByLabel("Issuer", { exact: true }).fill("https://login.example");
  await page.getByLabel("JWKS URL").fill("https://login.example/keys");
  await page.getByRole("button", { name: "Store it" }).click();
  await page.waitForURL("**/config/jwt-provider/login");
  const Sources = [
    { Name: "caller", Action: "allow" },
    { Name: "caller", Peer: "west", Action: "deny" },
  ];
  const JWT = { Providers: [{ Name: "login" }] };
  await ask("/v1/config", "PUT", { Kind: "service-intentions", Name: "guarded", Sources, JWT });
  await open(page, "intentions");
  await page.locator(".row", { hasText: "guarded" }).getByText("with a JWT").waitFor();
  const ofPeer = page.locator(".row", { hasText: "of peer west" });
  await ofPeer.getByText("denied").waitFor();
  assert.equal(await ofPeer.getByRole("button").count(), 0);
  await ofPeer.locator("a").click();
  await page.waitForURL("**/config/service-intentions/guarded");
  await ask("/v1/config/service-intentions/guarded", "DELETE");
  await ask("/v1/config/jwt-provider/login", "DELETE");
});
