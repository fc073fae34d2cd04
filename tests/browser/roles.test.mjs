/** Standbys, failed primaries and maintenance look the same on every page, for every token that may see them. */

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { guarded, secured, visit } from "./browser.mjs";
import { button, manage } from "./editors.mjs";

const Rules = 'service_prefix "pg" { policy = "read" } node_prefix "pg" { policy = "read" }';
const policy = await manage("acl/policy", "PUT", { Name: "pg-readers", Rules });
const reader = await manage("acl/token", "PUT", { Policies: [{ ID: policy.ID }] });
const lineOf = (page, hasText) => page.locator(".trouble", { hasText });

const NODE_DOWN = { Name: "reachable", Status: "critical", Output: "no route" };

async function vacantSince(service) {
  return (await manage("status/problems")).Vacancies.find(({ ServiceName }) => ServiceName === service).Since;
}

function report(Node, Status, Output = "in recovery") {
  const Service = { Service: "pg", Meta: { "pyconsul-role": "primary" } };
  const Check = { Name: "role", ServiceID: "pg", Status, Output };
  return manage("catalog/register", "PUT", { Node, Address: "10.0.0.9", Service, Check });
}

/** A test that begins with the primary pg3 and two standbys. They stay registered, or would count as restarting. */
function withDatabase(name, use, secret) {
  const run = async (page) => {
    await report("pg3", "passing");
    for (const node of ["pg1", "pg2"]) await report(node, "critical");
    await use(page);
  };
  guarded(name, run, secret);
}

withDatabase(
  "a standby is critical on no page, for a token without agent:read",
  async (page) => {
    for (const path of [
      "overview",
      "services",
      "services/pg/instances",
      "services/pg/timeline",
      "nodes",
      "nodes/pg1",
    ]) {
      await visit(page, path, secured);
      await page.locator("main .standby:not(.legend *)").first().waitFor({ state: "attached" });
      assert.equal(await page.locator("main .critical:not(.legend *)").count(), 0, path);
    }
  },
  reader.SecretID,
);

withDatabase("standbys stay standbys through a switchover, and when the agent is lost", async (page) => {
  await visit(page, "services", secured);
  const row = page.locator(".row", { hasText: /^pg/ });
  await row.getByText("2 on standby").waitFor();
  await row.evaluate((element) => {
    const note = () => (window.wasCritical ||= Boolean(element.querySelector(".critical")));
    new MutationObserver(note).observe(element, { subtree: true, childList: true, attributes: true });
  });
  await report("pg1", "passing");
  await row.getByText("1 on standby").waitFor();
  await report("pg3", "critical");
  await row.getByText("2 on standby").waitFor();
  await page.route("**/v1/**", (route) => route.abort());
  await page.getByText("The agent is not responding.").waitFor();
  await row.getByText("2 on standby").waitFor();
  assert.ok(!(await page.evaluate(() => window.wasCritical)));
});

withDatabase(
  "a failed primary is named first, with its reason and the time of its failure",
  async (page) => {
    await sleep(1100);
    await report("pg3", "critical", "disk full");
    const Time = await vacantSince("pg");
    // Neither a standby that registers again nor the later failure of the primary's node is the cause.
    await sleep(1100);
    await manage("catalog/deregister", "PUT", { Node: "pg1" });
    await report("pg1", "critical");
    await manage("catalog/register", "PUT", { Node: "pg3", Address: "10.0.0.9", Check: NODE_DOWN });
    await visit(page, "overview", secured);
    const line = lineOf(page, "last primary");
    await line.locator(`time[datetime="${new Date(Time).toISOString()}"]`).waitFor();
    assert.match(await line.locator(".output").first().innerText(), /pg3\s+last primary: disk full/);
    await line.getByText("and 1 more").waitFor();
    await manage("catalog/deregister", "PUT", { Node: "pg3", CheckID: NODE_DOWN.Name });
  },
  reader.SecretID,
);

withDatabase("a verdict that the waiting summary lacks is shown with the next list of problems", async (page) => {
  const blocking = /health-summary.*index=/;
  await page.route(blocking, () => {});
  await Promise.all([page.waitForRequest(blocking), visit(page, "overview", secured)]);
  await report("pg3", "critical");
  await lineOf(page, "Service pg has no healthy instance with the role primary.").waitFor();
});

withDatabase("draining the only primary warns, and the overview then says so", async (page) => {
  const Service = { ID: "pg-pool", Service: "pg" };
  await manage("catalog/register", "PUT", { Node: "pg1", Address: "10.0.0.9", Service });
  await visit(page, "services/pg/instances/pg3/pg/health-checks", secured);
  await button(page.locator('[data-instance="pg3 pg"]'), "Take out for maintenance").click();
  await page.getByText("No healthy instance of pg with the role primary will be left.").waitFor();
  await button(page, "Take it out").click();
  const sentence = "Service pg has the holder of its role primary in maintenance.";
  await page.getByText(sentence).waitFor();
  await visit(page, "overview", secured);
  await page.getByText(sentence).waitFor();
  assert.doesNotMatch(await page.locator("h1").innerText(), /No fail|healthy/);
});

withDatabase("the end of an instance's drain on a drained node does not claim that it serves", async (page) => {
  for (const Check of [{ CheckID: "_node_maintenance" }, { CheckID: "_service_maintenance:pg", ServiceID: "pg" }])
    await manage("catalog/register", "PUT", {
      Node: "pg3",
      Address: "10.0.0.9",
      Check: { ...Check, Name: "Maintenance", Status: "critical" },
    });
  await visit(page, "services/pg/instances/pg3/pg/health-checks", secured);
  await button(page.locator('[data-instance="pg3 pg"]'), "Bring back into service").click();
  await page.getByText("pg on pg3 stays out of service, because its node is in maintenance").waitFor();
});

/** Registers a machine with both roles, of which it holds one. */
async function machine(Service, Node, held) {
  for (const role of ["primary", "replica"])
    await manage("catalog/register", "PUT", {
      Node,
      Address: "10.0.0.9",
      Service: { ID: `${Node}-${role}`, Service, Port: 5432, Meta: { "pyconsul-role": role } },
      Check: {
        CheckID: role,
        Name: role,
        ServiceID: `${Node}-${role}`,
        Status: role === held ? "passing" : "critical",
        Output: `{\n  "is ${role}": ${role === held}\n}`,
      },
    });
}

async function trio(service) {
  for (const number of [1, 2, 3]) await machine(service, `${service}${number}`, number === 1 ? "primary" : "replica");
}

guarded("a primary that left is named first, since it left, although a replica left later", async (page) => {
  await trio("ledger");
  await sleep(1100);
  await manage("catalog/deregister", "PUT", { Node: "ledger1" });
  const Time = await vacantSince("ledger");
  await manage("catalog/deregister", "PUT", { Node: "ledger3" });
  for (const path of ["services/ledger/instances", "overview"]) {
    await visit(page, path, secured);
    const line = lineOf(page, "last primary: it was deregistered").last();
    await line.locator(`.since time[datetime="${new Date(Time).toISOString()}"]`).waitFor();
    assert.match(await line.locator(".output").first().innerText(), /^ledger1-primary on ledger1/);
  }
  await lineOf(page, '{ "is primary": false }').waitFor();
  await page
    .getByRole("region", { name: "Recent health changes" })
    .getByText(/ledger1: deregistered/)
    .waitFor();

  // A later holder that fails is the last one.
  await machine("ledger", "ledger2", "primary");
  await machine("ledger", "ledger2", "replica");
  await lineOf(page, "last primary: it was deregistered").waitFor({ state: "detached" });
  await visit(page, "services/ledger/instances/ledger1/ledger1-primary/health-checks", secured);
  await page.getByText("ledger1-primary on ledger1 is not among them.").waitFor();
});

guarded("a node that holds a role passes, and its warning leaves a standby on standby", async (page) => {
  await trio("shop");
  await visit(page, "nodes?search=shop1", secured);
  await page.locator(".row .health-columns .passing").waitFor();
  const Check = { Name: "disk", Status: "warning" };
  await manage("catalog/register", "PUT", { Node: "shop2", Address: "10.0.0.9", Check });
  await visit(page, "services", secured);
  await page.locator(".row", { hasText: /^shop/ }).getByText("2 of 3 healthy, 3 on standby").waitFor();
  await visit(page, "services/shop/instances/shop1/shop1-primary/health-checks", secured);
  await page.locator('[data-instance="shop2 shop2-primary"] > summary .word.standby').waitFor();
  await button(page.locator('[data-instance="shop1 shop1-primary"]'), "Deregister").click();
  await page.getByText("No healthy instance of shop with the role primary will be left.").waitFor();
});

guarded("a flapping standby does not pass, and a drained replica needs no attention", async (page) => {
  await trio("till");
  for (const held of ["primary", "replica", "primary", "replica"]) await machine("till", "till3", held);
  const Check = { CheckID: "_node_maintenance", Name: "Maintenance", Status: "critical" };
  await manage("catalog/register", "PUT", { Node: "till2", Address: "10.0.0.9", Check });
  await manage("catalog/deregister", "PUT", { Node: "till3", CheckID: "replica" });
  await visit(page, "overview", secured);
  await lineOf(page, /^tillflappinglast change.* on till3: .*, currently on standby$/).waitFor();
  assert.equal(await lineOf(page, "till2-primary").count(), 0);
});

guarded("a role whose last holder is not known names no start", async (page) => {
  await machine("vault", "vault1", "replica");
  await visit(page, "overview", secured);
  const line = lineOf(page, "Service vault has no healthy instance with the role primary.");
  await line.waitFor();
  assert.equal(await line.locator("time").count(), 0);
  await machine("vault", "vault1", "primary");
});

function instance(Node, ID, Status = "passing", Output = "") {
  const Check = { Name: ID, ServiceID: ID, Status, Output };
  return manage("catalog/register", "PUT", { Node, Address: "10.0.0.9", Service: { ID, Service: "cart" }, Check });
}

guarded("a failed node is one reason, hides no other, and is pointed to from the services", async (page) => {
  for (const [id, node] of Object.entries({ a: "cart1", b: "cart1", c: "cart2", d: "cart2" })) await instance(node, id);
  await manage("catalog/register", "PUT", { Node: "cart1", Address: "10.0.0.9", Check: NODE_DOWN });
  const onlyCart = (row) => (row.Name ?? row.Service) === "cart";
  await page.route("**/v1/status/problems*", (route) => route.fulfill({ json: { Problems: [] } }));
  await page.route(/health-summary(?!.*index=)/, async (route) => {
    const { Services, Failing, RoleProblems, ...rest } = await (await route.fetch()).json();
    await route.fulfill({ json: { ...rest, Services: Services.filter(onlyCart), Failing: Failing.filter(onlyCart) } });
  });
  await visit(page, "services?health=trouble", secured);
  await page.getByRole("link", { name: /^See the \d+ failing node/ }).click();
  await page.getByRole("link", { name: "cart1" }).waitFor();

  await instance("cart2", "c", "critical", "out of memory");
  await visit(page, "overview", secured);
  const line = lineOf(page, "out of memory");
  await line.waitFor();
  assert.deepEqual(await line.locator(".output").allTextContents(), [
    "c on cart2  out of memory",
    "a on cart1  node: no route",
  ]);
  assert.equal(await line.getByText(/and \d+ more/).count(), 0);
});
