/** The overview, services and nodes, used as people use them. */

import assert from "node:assert/strict";
import {
  accessible,
  agent,
  ask,
  browse,
  deregister,
  missingProblem,
  moved,
  open,
  PHONE,
  register,
  settled,
  summaryOf,
  until,
  visit,
} from "./browser.mjs";

browse("the start leads to the overview of the agent's datacenter", async (page) => {
  await page.goto(`${agent}/ui/`);
  await page.waitForURL("**/ui/dc1/overview");
});

browse("another address of the interface, and a dashboard of each service", async (page) => {
  await page.goto(`${moved}/`);
  await page.waitForURL("**/console/dc1/overview");
  await page.getByRole("link", { name: "payments", exact: true }).first().click();
  await page.waitForURL("**/console/dc1/services/payments/instances");
  const dashboard = page.getByRole("link", { name: "Metrics" });
  assert.equal(await dashboard.getAttribute("href"), "https://graphs.example.com/d/payments?dc=dc1");
  await page.reload();
  await page.getByRole("heading", { name: "payments", exact: true }).waitFor();
});

browse("headline, menu and lists count the same, and every service that counts is named", async (page) => {
  const node = (Check) => register("lone", { Service: { Service: "solo" }, Check: { Name: "Up", ...Check } });
  await node({ Status: "passing" });
  // The problems are polled. They are held constant, and the count is read only after the page has shown them.
  const json = await ask("/v1/status/problems");
  json.Problems.push(missingProblem("vacant"));
  await page.route("**/v1/status/problems*", (route) => route.fulfill({ json }));
  await open(page, "overview");
  await page.getByRole("button", { name: "Dismiss vacant" }).waitFor();
  await page.getByRole("heading", { name: "and 3 nodes need attention" }).waitFor();
  const before = Number(/\d+/.exec(await page.locator("h1").textContent())[0]);
  await node({ Status: "critical" });
  await page.getByRole("heading", { name: `${before + 1} services and 4 nodes need attention` }).waitFor();
  await page.locator(".changes li", { hasText: "lone: passing → critical" }).waitFor();
  assert.deepEqual(await page.locator("nav .count").allTextContents(), [String(before + 1), "4"]);
  const lines = await page.locator(".overview .trouble").allTextContents();
  assert.match(lines.slice(0, 2).join("|"), /^lonecriticalnode.*\|solocritical0 of 1 healthy/);
  assert.equal(await page.locator(".fleet a").first().textContent(), "solo");
  assert.equal(lines.filter((line) => /\d of \d healthy|Dismiss$/.test(line)).length, before + 1);
  await visit(page, "services");
  await page.getByRole("button", { name: `Needs attention ${before + 1}` }).waitFor();
  assert.equal(await page.locator(".row .main").first().textContent(), "solo");
  await deregister("lone");
});

browse("a failing sidecar counts for its instance", async (page) => {
  const Checks = [{ Name: "proxy listens", TTL: "1h", Status: "critical" }];
  await ask("/v1/agent/service/register", "PUT", { Name: "basket", Port: 80, Connect: { SidecarService: { Checks } } });
  await open(page, "overview");
  await page
    .locator(".trouble", { hasText: "0 of 1 healthy" })
    .getByRole("link", { name: "basket", exact: true })
    .click();
  await page.locator(".about", { hasText: "0 of 1 healthy" }).waitFor();
  await page.locator(".check", { hasText: "proxy listens" }).getByText("sidecar").waitFor();
  await ask("/v1/agent/service/deregister/basket", "PUT");
  await until(async () => !(await ask("/v1/catalog/service/basket")).length, "deregistered");
});

browse("the overview shows three servers, their leader, and a failed member", async (page) => {
  await open(page, "overview");
  for (const name of ["server1", "server2", "server3"]) await page.getByRole("rowheader", { name }).waitFor();
  await page.locator("b.tag", { hasText: "leader" }).waitFor();
  await page.getByText("The cluster can survive the loss of 1 server.").waitFor();
  await page.locator("dl", { hasText: "failed" }).getByText("client1").waitFor();
});

browse("the overview and a node's page tell the release of each agent", async (page) => {
  const { Release } = await ask("/v1/status/diagnosis");
  await open(page, "overview");
  await page.getByText(`3 with pyconsul ${Release}: server1, server2, server3`).waitFor();
  await open(page, "nodes/server2");
  await page.locator(".about", { hasText: `pyconsul ${Release}` }).waitFor();
});

browse("the overview of another datacenter has none of this one's members", async (page) => {
  await page.goto(`${agent}/ui/dc2/overview`);
  await page.getByRole("rowheader", { name: "server4" }).waitFor();
  await settled(page);
  assert.equal(await page.getByText("client1").count(), 0);
  await page.getByText("only an agent in dc2 can report it").waitFor();
});

browse("the overview warns of a certificate that expires", async (page) => {
  await page.goto(`${moved}/console/dc1/overview`);
  await page.locator(".warning", { hasText: "Expires in 10 days" }).waitFor();
});

browse("services: search, arrows, Enter, back", async (page) => {
  await open(page, "services");
  await page.locator(".rows .row").first().waitFor();
  await page.keyboard.press("/");
  await page.keyboard.type("redis");
  await page.waitForFunction(() => document.querySelectorAll(".rows .row").length === 2);
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("ArrowDown");
  assert.equal(await page.evaluate(() => document.activeElement.textContent), "redis-sessions");
  await page.keyboard.press("Enter");
  await page.waitForURL("**/services/redis-sessions/instances");
  assert.equal(await page.locator("h1").textContent(), "redis-sessions");
  await page.goBack();
  await page.waitForFunction(() => document.querySelectorAll(".rows .row").length === 2);
});

browse("services: Esc goes back to the search and empties it", async (page) => {
  await open(page, "services?search=redis");
  await page.locator(".rows .row a").first().focus();
  await page.keyboard.press("Escape");
  await page.keyboard.press("Escape");
  await page.waitForFunction(() => document.querySelectorAll(".rows .row").length > 20);
});

browse("a tag leads to all services that have it", async (page) => {
  await open(page, "services/payments/instances");
  await page.locator("a.tag", { hasText: "pci" }).first().click();
  await page.waitForFunction(() => document.querySelector("[data-search]")?.value === "pci");
  await page.waitForFunction(() => document.querySelectorAll(".rows .row").length === 1);
});

browse("Ctrl K goes anywhere", async (page) => {
  await open(page, "overview");
  await page.locator(".fleet a").first().waitFor();
  await page.keyboard.press("Control+k");
  await page.keyboard.type("redis");
  await page.locator("#target-1").waitFor();
  await accessible(page);
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("Enter");
  await page.waitForURL("**/services/redis-sessions/instances");
});

browse("? shows the keys", async (page) => {
  await open(page, "nodes");
  await page.locator(".rows .row").first().waitFor();
  await page.keyboard.press("?");
  await page.getByRole("heading", { name: "Keyboard" }).waitFor();
  await accessible(page);
  await page.keyboard.press("Escape");
  await page.locator("dialog").waitFor({ state: "detached" });
});

browse("a failing node takes every instance on it down, and can be removed", async (page) => {
  for (const number of [1, 2, 3]) await register("trial-node", { Service: { ID: `twin-${number}`, Service: "twin" } });
  await register("trial-node", { Check: { Node: "trial-node", CheckID: "up", Name: "Up", Status: "critical" } });
  await open(page, "services?search=twin");
  await page.getByText("0 of 3 healthy").waitFor();
  await open(page, "nodes/trial-node/health-checks");
  await page.getByRole("button", { name: "Remove this node" }).click();
  await page.locator("dialog input").fill("trial-node");
  await page.getByRole("button", { name: "Remove the node" }).click();
  await page.waitForURL("**/ui/dc1/nodes");
  assert.equal(await ask("/v1/catalog/node/trial-node"), null);
});

for (const anchoring of ["auto", "none"])
  browse(`a change appears by itself, and neither focus nor scroll move: anchoring ${anchoring}`, async (page) => {
    await open(page, "services?sort=name");
    await page.locator(".rows .row").first().waitFor();
    await settled(page);
    await page.evaluate((value) => document.body.style.setProperty("overflow-anchor", value), anchoring);
    await page.evaluate(() => scrollTo(0, 300));
    await page.locator('.row a:text-is("cart")').focus();
    const seen = () =>
      page.evaluate(() => [
        document.activeElement.textContent,
        Math.round(document.activeElement.getBoundingClientRect().top),
      ]);
    const before = await seen();
    await register("app-01", { Service: { ID: "aaa", Service: `aaa-${anchoring}` } });
    await page.locator(`.row a:text-is("aaa-${anchoring}")`).waitFor();
    assert.deepEqual(await seen(), before);
    await deregister("app-01", { ServiceID: "aaa" });
  });

browse("an instance goes into maintenance and back, and is deregistered", async (page) => {
  await register("app-01", { Service: { ID: "trial-1", Service: "trial", Port: 80 } });
  await open(page, "services/trial/instances");
  await page.getByRole("button", { name: "Take out for maintenance" }).click();
  await page.getByRole("heading", { name: "Take trial-1 on app-01 out for maintenance?" }).waitFor();
  await page.getByText("No healthy instance of trial will be left.").waitFor();
  await page.getByLabel("Reason").fill("new disk");
  await page.getByRole("button", { name: "Take it out" }).click();
  await page.locator(".instance .word.maintenance").first().waitFor();
  await page.getByText("new disk").waitFor();
  await page.getByRole("button", { name: "Bring back into service" }).click();
  await page.getByRole("button", { name: "Take out for maintenance" }).waitFor();
  await page.getByRole("button", { name: "Deregister" }).click();
  await page.locator("dialog").getByRole("button", { name: "Deregister" }).click();
  await page.getByText("No instances of trial").waitFor();
});

browse("the same for the agent's own service", async (page) => {
  await ask("/v1/agent/service/register", "PUT", { ID: "own-1", Name: "own", Port: 7000 });
  await open(page, "services/own/instances");
  await page.getByRole("button", { name: "Take out for maintenance" }).click();
  await page.getByRole("button", { name: "Take it out" }).click();
  await page.locator(".instance .word.maintenance").first().waitFor();
  assert.ok((await ask("/v1/agent/checks"))["_service_maintenance:own-1"]);
  await page.getByRole("button", { name: "Bring back into service" }).click();
  await page.getByRole("button", { name: "Deregister" }).click();
  await page.locator("dialog").getByRole("button", { name: "Deregister" }).click();
  await page.getByText("No instances of own").waitFor();
});

browse("the same for an instance on another machine, whose agent performs the change", async (page) => {
  const there = async (path, options) => (await fetch(`${moved}/v1/agent/${path}`, options)).text();
  await there("service/register", { method: "PUT", body: JSON.stringify({ ID: "far-1", Name: "far", Port: 7000 }) });
  await open(page, "services/far/instances");
  await page.getByRole("button", { name: "Take out for maintenance" }).click();
  await page.getByLabel("Reason").fill("new disk");
  await page.getByRole("button", { name: "Take it out" }).click();
  await page.locator(".instance .word.maintenance").first().waitFor();
  await until(async () => (await there("checks")).includes("new disk"), "its agent has the check");
  await page.getByRole("button", { name: "Bring back into service" }).click();
  await page.getByRole("button", { name: "Take out for maintenance" }).waitFor();
  await until(async () => !(await there("checks")).includes("new disk"), "its agent has removed the check");
  await page.getByRole("button", { name: "Deregister" }).click();
  await page.locator("dialog").getByRole("button", { name: "Deregister" }).click();
  await page.getByText("No instances of far").waitFor();
  await until(async () => !(await there("services")).includes("far-1"), "its agent has removed the service");
});

browse("another datacenter: the same section, its own services and names", async (page) => {
  await open(page, "services");
  await page.getByLabel("Datacenter").selectOption("dc2");
  await page.waitForURL("**/ui/dc2/services");
  await page.locator(".rows .row a", { hasText: "archive" }).first().click();
  await page.getByText("archive.service.dc2.consul", { exact: true }).waitFor();
  assert.equal(await page.getByText("archive.service.consul", { exact: true }).count(), 0);
});

browse(
  "a phone: the menu, a service",
  async (page) => {
    await open(page, "overview");
    await page.getByRole("button", { name: "Menu" }).tap();
    await page.getByRole("link", { name: /^Services/ }).tap();
    await page.waitForURL("**/services");
    await page.locator(".rows .row a").first().tap();
    await page.waitForURL("**/instances");
  },
  PHONE,
);

browse("rights that reach the agent later than their index are shown", async (page) => {
  await page.route("**/v1/internal/ui/health-summary*", (route) => {
    const held = new URL(route.request().url()).searchParams.get("rights");
    if (held === "less") return undefined;
    const headers = { "X-Consul-Index": "3", "X-Pyconsul-Rights": held ? "less" : "all" };
    const json = { ...summaryOf([{ Name: "web", Instances: 1, Nodes: ["n"] }]), SeesAllServices: !held };
    return route.fulfill({ json, headers });
  });
  await open(page, "overview");
  await page.getByText("Hidden items are not counted.").waitFor();
});

browse("an agent that knows nothing yet", async (page) => {
  await page.route("**/v1/status/diagnosis*", (route) => route.fulfill({ json: { Servers: [], Findings: [] } }));
  await page.route("**/v1/status/problems*", (route) => route.fulfill({ json: { Problems: [], Hidden: 0 } }));
  const past = { Index: 3, Changes: [], Since: { Time: new Date() } };
  await page.route("**/v1/changes*", (route) => route.fulfill({ json: past }));
  await page.route(/\/v1\/(internal\/ui|health|catalog\/nodes|kv|connect|config|query|session)/, (route) => {
    const url = route.request().url();
    const json = url.includes("health-summary") ? summaryOf([]) : [];
    return url.includes("index=") ? undefined : route.fulfill({ json, headers: { "X-Consul-Index": "3" } });
  });
  for (const [path, words] of [
    ["overview", "Nothing. Every check passes."],
    ["services", "No services yet"],
    ["nodes", "No nodes yet"],
    ["kv", "No keys yet"],
    ["intentions", "No intentions yet"],
    ["config", "No config entries yet"],
    ["queries", "No prepared queries yet"],
  ]) {
    await visit(page, path);
    await page.getByText(words).waitFor();
    await accessible(page);
  }
});

browse("the connection: lost, and back", async (page, context) => {
  await open(page, "overview");
  await page.locator(".fleet a").first().waitFor();
  await context.setOffline(true);
  await page.getByText("No response from the agent since").waitFor();
  assert.ok(await page.locator(".fleet a").count(), "what was there stays");
  await context.setOffline(false);
  await page.getByText("Live", { exact: true }).waitFor();
});

browse("a service of Nomad with Traefik's tags is readable without a service mesh", async (page) => {
  const ID = "_nomad-task-5229c7f8-376b-3ccc-edd9-981e238f7033-group-bookshop-bookshop-http";
  const Tags = ["v1.2", "traefik.enable=true", "traefik.http.routers.bookshop.rule=Host(`shop.example.com`)"];
  await register("worker", { Service: { ID, Service: "bookshop", Tags } });
  const body = "Connect must be enabled in order to use this endpoint";
  await page.route("**/v1/connect/intentions*", (route) => route.fulfill({ status: 500, body }));
  await open(page, "services/bookshop/instances");
  await page.getByText("v1.2.bookshop.service.consul").waitFor();
  await page.locator("#intentions").waitFor({ state: "detached" });
  assert.doesNotMatch(await page.locator("aside").last().textContent(), /traefik|Connect/);
  assert.equal(await page.locator(".instance summary b").textContent(), "5229c7f8 group-bookshop-bookshop-http");
  await page.getByText(ID).waitFor();
  await deregister("worker");
});
