/** The overview and the timelines call nothing healthy that they have not seen to be. */

import assert from "node:assert/strict";
import {
  accessible,
  ask,
  browse,
  deregister,
  MARKUP,
  missingProblem,
  open,
  PHONE,
  register,
  settled,
  summaryOf,
} from "./browser.mjs";

const lineOf = (page, hasText) => page.locator(".trouble", { hasText });
const heading = (page, name) => page.getByRole("heading", { name, exact: true, level: 1 }).waitFor();

/** A cluster in which nothing fails, but for the answers in `others`, by a part of their paths. */
async function calm(page, others = {}) {
  const answers = {
    "health-summary": { json: summaryOf([{ Name: "web", Nodes: ["n"], Instances: 1 }]) },
    "status/diagnosis": { json: { Servers: [], Findings: [] } },
    "status/problems": { json: { Problems: [], Hidden: 0 } },
    changes: { json: { Index: 1, Changes: [], More: false, Since: { Time: new Date() } } },
    ...others,
  };
  for (const part of Object.keys(answers))
    await page.route(new RegExp(`/v1/.*${part}`), (route) => route.fulfill(answers[part]));
  await open(page, "overview");
  return answers;
}

/** A service on a node of its name, with a sidecar that declares these upstreams. */
async function caller(name, ...upstreams) {
  const Upstreams = upstreams.map((DestinationName, at) => ({ DestinationName, LocalBindPort: 9000 + at }));
  await register(name, { Service: { Service: name } });
  const Proxy = { DestinationServiceName: name, Upstreams };
  await register(name, { Service: { Service: `${name}-proxy`, Kind: "connect-proxy", Port: 1, Proxy } });
}

browse(
  "the overview names an upstream that is gone, also behind a redirect, and none that is redirected",
  async (page) => {
    for (const [Name, Service] of [
      ["alias", "geoip"],
      ["stray", "vanished"],
    ])
      await ask("/v1/config", "PUT", { Kind: "service-resolver", Name, Redirect: { Service } });
    await caller("shop", "ledger", "alias", "stray");
    await register("shop", { Service: { Service: "ledger" } });
    await deregister("shop", { ServiceID: "ledger" });
    await open(page, "overview");
    await lineOf(page, /^ledgergone.*ledger on shop.*Upstream of shop$/).waitFor();
    await lineOf(page, /^vanishedno instances.*Upstream of shop$/).waitFor();
    assert.equal(await lineOf(page, /^(alias|stray)/).count(), 0);
    await deregister("shop");
    for (const name of ["alias", "stray"]) await ask(`/v1/config/service-resolver/${name}`, "DELETE");
  },
);

browse("the overview names a service that was removed while it failed, and none that left in order", async (page) => {
  for (const [name, Status] of [
    ["reaped", "critical"],
    ["retired", "passing"],
  ])
    await register("leaver", { Service: { Service: name }, Check: { Name: name, ServiceID: name, Status } });
  await deregister("leaver");
  await open(page, "overview");
  await lineOf(page, /^reapedgone.*removed while it was failing/).waitFor();
  assert.equal(await lineOf(page, /^retired/).count(), 0);
  await open(page, "services?health=trouble");
  await page.getByRole("link", { name: "reaped" }).waitFor();
  await open(page, "overview");
  await page.getByRole("button", { name: "Dismiss reaped" }).click();
  await lineOf(page, /^reaped/).waitFor({ state: "detached" });
});

browse("a missing and a restarting service count once in the headline, the menu and the lists", async (page) => {
  const restarting = { ...missingProblem("web"), Severity: "warning", Summary: "Service web keeps appearing." };
  await calm(page, { "status/problems": { json: { Problems: [missingProblem("db"), restarting], Hidden: 0 } } });
  await heading(page, "2 services need attention");
  await lineOf(page, /^dbgone/).waitFor();
  await lineOf(page, /^webwarning.*keeps appearing/).waitFor();
  assert.equal(await page.locator(".trouble").count(), 2);
  await open(page, "services");
  await page.getByRole("button", { name: "Needs attention 2" }).waitFor();
  await open(page, "kv");
  await page.getByRole("link", { name: /^Services ?2 need attention$/ }).waitFor();
});

browse("an instance that starts next to a healthy one is a warning, and critical once it is alone", async (page) => {
  const add = (ID, Status) =>
    ask("/v1/agent/service/register", "PUT", { Name: "rollout", ID, Check: { TTL: "1h", Status } });
  await add("rollout-old", "passing");
  await add("rollout-new", "critical");
  await open(page, "overview");
  await lineOf(page, /^rolloutwarning1 of 2 healthy.*still starting/).waitFor();
  await page.locator(".fleet a.warning", { hasText: "rollout" }).waitFor();
  await open(page, "services/rollout/instances");
  await page.locator(".instance summary", { hasText: "rollout-new" }).getByText("starting").waitFor();
  assert.equal(await page.locator(":is(.about, .findings, .instance summary) .critical").count(), 0);
  await ask("/v1/agent/service/deregister/rollout-old", "PUT");
  await page.locator(".instance summary", { hasText: "rollout-new" }).getByText("critical").waitFor();
  await ask("/v1/agent/service/deregister/rollout-new", "PUT");
});

browse("the overview keeps a flapping service while it passes", async (page) => {
  for (const Status of ["passing", "critical", "passing", "critical", "passing"])
    await register("jittery", { Service: { Service: "jitter" }, Check: { Name: "up", ServiceID: "jitter", Status } });
  await open(page, "overview");
  await lineOf(page, /^jitterflapping.*4 changes within 10 min, currently passing/).waitFor();
  await deregister("jittery");
});

browse("the overview puts causes before their victims, and counts a node's warning once", async (page) => {
  await open(page, "overview");
  await lineOf(page, "checkout → postgres").getByText("Orders go through cart").waitFor();
  const names = await page.locator(".overview .trouble > div > :first-child").allTextContents();
  const wanted = ["kafka", "payments", "checkout"];
  assert.deepEqual(
    names.filter((name) => wanted.includes(name)),
    wanted,
  );
  assert.ok(names.indexOf("checkout → postgres") < names.indexOf("checkout"));
  await lineOf(page, /^app-09/)
    .getByRole("link", { name: "currency" })
    .waitFor();
  assert.equal(await page.locator(".fleet a.warning", { hasText: "currency" }).count(), 0);
  await open(page, "services?health=trouble");
  await page.locator(".row", { hasText: "payments" }).waitFor();
  assert.equal(await page.locator(".row .main", { hasText: "currency" }).count(), 0);
});

browse("the overview names an upstream that the default denies", async (page) => {
  const Upstreams = [{ Name: "db", Datacenter: "", Type: "service" }];
  const services = ["web", "db"].map((Name) => ({ Name, Nodes: ["n"], Instances: 1 }));
  const json = { ...summaryOf([{ ...services[0], Upstreams }, services[1]]), AllowsByDefault: false };
  const answers = await calm(page, { "health-summary": { json }, "connect/intentions": { json: [] } });
  await heading(page, "1 upstream is denied");
  answers["connect/intentions"] = { status: 500, body: "out of order" };
  await open(page, "overview");
  await heading(page, "No failing checks, but data is incomplete");
  await page.getByText("Upstream reachability is unknown: out of order").waitFor();
});

browse("the overview shows the agent's findings first, and is not calm without them", async (page) => {
  const answers = await calm(page);
  await heading(page, "The only service is healthy");
  const finding = { Kind: "disk", Node: "server2", Summary: MARKUP, Since: new Date(), Action: "Make room." };
  answers["status/diagnosis"] = { json: { Servers: [], Findings: [{ ...finding, Severity: "warning" }] } };
  await heading(page, "The cluster needs attention");
  await page.getByRole("region", { name: "The cluster" }).getByText(MARKUP).waitFor();
  assert.equal(await page.locator("main h2").first().textContent(), "The cluster");
  await accessible(page);
  for (const [answer, words] of [
    [{ json: { Servers: [], Findings: [{ ...finding, Severity: "unknown" }] } }, "Make room."],
    [{ status: 403, body: "Permission denied" }, "is not known: it needs agent:read"],
  ]) {
    answers["status/diagnosis"] = answer;
    await open(page, "overview");
    await heading(page, "No failing checks, but data is incomplete");
    await page.getByText(words).waitFor();
    assert.doesNotMatch(await page.locator("main").innerText(), /Every check passes/);
  }
});

browse("the overview lists an absent server once, and not as critical if it is in maintenance", async (page) => {
  const finding = { Node: "s3", Severity: "critical", Summary: "It is away.", Action: "Start it.", IsAbsence: true };
  const Findings = ["server-silent", "server-missing"].map((Kind) => ({ ...finding, Kind }));
  const away = { ...missingProblem("s3"), Kind: "node", Summary: "Node s3 is away.", Services: [], Missing: [] };
  const serf = { Node: "s3", CheckID: "serfHealth", Name: "Serf", Status: "critical", Output: "", Notes: "" };
  const drained = { ...serf, CheckID: "_node_maintenance" };
  const maintenance = { Problems: [], Maintenance: [{ ...away, Severity: "maintenance" }] };
  const answers = await calm(page, { "status/diagnosis": { json: { Servers: [], Findings } } });
  for (const [NodeChecks, json, expected] of [
    [[], { Problems: [] }, "trouble critical"],
    [[], { Problems: [away] }, "trouble critical"],
    [[serf], { Problems: [{ ...away, HasChecks: true }] }, "trouble critical"],
    [[], maintenance, "trouble maintenance"],
    [[serf, drained], maintenance, "trouble maintenance"],
  ]) {
    answers["health-summary"] = { json: { ...summaryOf([]), NodeChecks } };
    answers["status/problems"] = { json };
    await open(page, "overview");
    await settled(page);
    assert.deepEqual(await lineOf(page, "s3").evaluateAll((all) => all.map((line) => line.className)), [expected]);
  }
});

browse("a service's page shows the problem that no check shows", async (page) => {
  const problem = { ...missingProblem("looping"), Details: ["Its check reported: wrong port"] };
  await calm(page, { "status/problems": { json: { Problems: [problem, missingProblem("other")] } } });
  await open(page, "services/looping/instances");
  const problems = page.getByRole("region", { name: "Problems" });
  await problems.getByText("wrong port").waitFor();
  assert.equal(await problems.getByRole("button", { name: "Dismiss looping" }).count(), 1);
  assert.equal(await problems.locator("li").count(), 1);
  await accessible(page);
});

browse("without a leader, a token that may read the diagnosis logs in, and no other", async (page) => {
  await calm(page, {
    "status/leader": { contentType: "application/json", body: '""' },
    "acl/token/self": { status: 500, body: "No cluster leader" },
  });
  await page.route(/status\/diagnosis/, (route) =>
    route.request().headers()["x-consul-token"] === "valid"
      ? route.fulfill({ json: { Reason: "no quorum", Servers: [] } })
      : route.fulfill({ status: 403, body: "ACL not found" }),
  );
  await page.locator(".who").getByRole("button", { name: "Log in" }).click();
  for (const [secret, text] of [
    ["wrong", "does not accept this token"],
    ["valid", "no quorum"],
  ]) {
    await page.getByLabel("Secret of your token").fill(secret);
    await page.locator("dialog").getByRole("button", { name: "Log in" }).click();
    await page.getByText(text).waitFor();
  }
});

browse("the overview is not calm on an old answer", async (page) => {
  const answers = await calm(page);
  await heading(page, "The only service is healthy");
  answers["health-summary"] = { status: 500, body: "rpc error: timeout" };
  await heading(page, "The current health is not known");
});

browse("without a leader the overview promises no tolerance, and its reason fits a phone", async (page) => {
  const Dial = "dial tcp 127.0.0.1:0->127.0.0.2:8300: connect: connection refused";
  const json = { Reason: `no quorum (${Dial})`, Quorum: 2, Servers: [{ Name: "server2", Address: "a", Dial }] };
  await page.setViewportSize(PHONE.viewport);
  await calm(page, { "status/leader": { contentType: "application/json", body: '""' }, "status/diagnosis": { json } });
  await page.getByText("no quorum").waitFor();
  await page.getByRole("region", { name: "Servers" }).getByText("Server health is unknown.").waitFor();
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));
});

browse("the plots have scales, and their title is the time that they span", async (page) => {
  const now = Math.floor(Date.now() / 10_000) * 10;
  const point = { Leader: "server1", Term: 1, Commits: 1, CommitMeanMs: 2, CommitMaxMs: 130, LoopLagMs: 1 };
  const Points = Array.from({ length: 30 }, (_, at) => ({ ...point, Time: now - 300 + at * 10 }));
  await page.route("**/*-history*", (route) => route.fulfill({ json: { Node: "server1", Points } }));
  await open(page, "overview");
  const marks = page.getByRole("region", { name: "The last 5 min" }).locator(".scale span");
  await marks.first().waitFor();
  assert.deepEqual(await marks.allTextContents(), ["200 ms", "0", "10 ms", "0"]);
});

browse("a phone shows the whole reason of a failure", async (page) => {
  await page.setViewportSize(PHONE.viewport);
  await open(page, "overview");
  await page.getByText("card-network: connection refused").waitFor();
  const cut = await page
    .locator(".output")
    .evaluateAll((all) => all.filter((line) => line.scrollWidth > line.clientWidth).length);
  assert.equal(cut, 0);
});

browse(
  "a timeline asks for its nodes when other checks fill the journal, and says how far it knows them",
  async (page) => {
    for (const Status of ["passing", "critical", "passing"])
      await register("quiet", { Service: { Service: "still" }, Check: { Name: "disk", Status } });
    const Time = new Date(Date.now() + 1000).toISOString();
    const noise = { Index: 1e8, Time, Kind: "check", Op: "set", Node: "x", CheckID: "x", Status: "warning" };
    const cut = (route) => route.fulfill({ json: { Index: 1e9, More: true, Since: { Time }, Changes: [noise] } });
    await page.route(/\/v1\/changes\?kind=check&newest/, cut);
    await open(page, "services/still/timeline");
    await page.locator(".lanes li", { hasText: "Node quiet" }).waitFor();
    await page.route(/\/v1\/changes\?kind=check&node/, cut);
    await open(page, "services/still/timeline");
    await page.getByText("the checks of 1 node only back to").waitFor();
    await page.locator(`.calm time[datetime="${Time}"]`).waitFor();
    await deregister("quiet");
  },
);

browse("no page prints the password of a URL", async (page) => {
  const HTTP = "http://user:ti@ger@127.0.0.1:1/up";
  const Check = {
    Name: "Up",
    Status: "critical",
    Output: `no answer from ${HTTP}`,
    Definition: { HTTP, Interval: "1h" },
  };
  await register("guarded", { Check });
  for (const path of ["overview", "nodes/guarded/health-checks"]) {
    await open(page, path);
    await page.getByText("from http://user:***@127.0.0.1:1/up").first().waitFor();
    await settled(page);
    assert.doesNotMatch(await page.content(), /ger@/);
  }
  await deregister("guarded");
});

const NOMAD_ID = "_nomad-task-f3d4e711-5804-f922-8386-8a29678a5aa3-refunds-refunds-http";

browse("the overview shows why a Nomad instance fails, and shortens its ID", async (page) => {
  const Output = `${"the database is not reachable, ".repeat(3)}connection refused`;
  const Check = { Name: "http", ServiceID: NOMAD_ID, Status: "critical", Output };
  await register("nomad", { Service: { ID: NOMAD_ID, Service: "refunds" }, Check });
  await open(page, "overview");
  const line = lineOf(page, /^refunds/).locator(".output");
  assert.equal(await line.textContent(), `f3d4e711 refunds-refunds-http on nomad  ${Output}`);
  assert.ok(await line.evaluate((it) => it.scrollWidth <= it.clientWidth && it.scrollHeight <= it.clientHeight + 1));
  await page
    .locator(".changes a", { hasText: /^refunds f3d4e711$/ })
    .first()
    .waitFor();
  await register("nomad", { Check: { ...Check, Status: "passing" } });
  await deregister("nomad");
});

browse("a standby needs no attention, and a role without a holder does", async (page) => {
  const report = (node, Status) =>
    register(node, {
      Service: { Service: "orders-db", Meta: { "pyconsul-role": "primary" } },
      Check: { Name: "role", ServiceID: "orders-db", Status },
    });
  await report("db-a", "passing");
  await report("db-b", "critical");
  await open(page, "services/orders-db/instances");
  await page.getByText("1 healthy, 1 on standby").waitFor();
  await page.locator(".instance", { hasText: /db-b.*standby/ }).waitFor();
  await open(page, "overview");
  await page.getByText("1 more on standby").waitFor();
  assert.equal(await lineOf(page, /^orders-db/).count(), 0);
  await report("db-a", "critical");
  await lineOf(page, "Service orders-db has no healthy instance with the role primary.").waitFor();
  await report("db-a", "passing");
  for (const node of ["db-b", "db-a"]) await deregister(node);
});

const delivery = (Outcome) => ({ Outcome, AgeSeconds: 120 });
for (const [name, answer, alerts, heartbeat] of [
  ["not set up", { json: { Receivers: [], Heartbeat: null } }, "Not set up", "Not set up"],
  [
    "delivered",
    { json: { Receivers: [delivery("delivered")], Heartbeat: delivery("delivered") } },
    "1 receiver, last delivered 2 min ago",
    "Delivered 2 min ago",
  ],
  [
    "failing",
    { json: { Receivers: [delivery("delivered"), delivery("failed")], Heartbeat: delivery("paused") } },
    "The last message to 1 of 2 receivers failed",
    "Withheld, so that its monitor raises the alarm",
  ],
  [
    "untried",
    { json: { Receivers: [delivery("delivered"), delivery("")], Heartbeat: delivery("") } },
    "2 receivers. Delivery is not known: this leader has sent nothing to 1 of them yet",
    "Set up. Delivery is not known: this leader has sent none yet",
  ],
  ["hidden", { status: 403, body: "Permission denied" }, ...Array(2).fill("Not known: it needs operator:read")],
])
  browse(`a server's overview says that alerts and the heartbeat are ${name}`, async (page) => {
    await calm(page, { "ui/notifications": answer });
    const section = page.getByRole("region", { name: "Backups and alerts" });
    await section.getByText(alerts).first().waitFor();
    const backup = "Not known: this agent has no backup block";
    assert.deepEqual(await section.locator("dd").allTextContents(), [backup, alerts, heartbeat]);
  });

browse("Ctrl K finds an instance by its address, port or tag", async (page) => {
  const Service = { ID: "quotes-1", Service: "quotes", Address: "10.9.8.7", Port: 29466, Tags: ["turquoise"] };
  await register("quoter", { Service });
  for (const search of ["10.9.8.7", "29466", "turquoise", "quotes 10.9.8.7:29466"]) {
    await open(page, "overview");
    await page.locator(".fleet a").first().waitFor();
    await page.keyboard.press("Control+k");
    await page.keyboard.type(search);
    await page.getByRole("option", { name: "quotes at 10.9.8.7:29466" }).click();
    await page.waitForURL("**/services/quotes/instances/quoter/quotes-1/health-checks");
  }
  await deregister("quoter");
});
