/** Why something fails and since when, what it depends on, and the way back from an edit. */

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import {
  accessible,
  ask,
  browse,
  deregister,
  MARKUP,
  open,
  register,
  save,
  settled,
  until,
  visit,
} from "./browser.mjs";

/** When the journal says that a check last changed, as a page's `datetime` has it. */
async function changedAt(service, status) {
  const { Changes } = await ask(`/v1/changes?kind=check&service=${service}`);
  return new Date(Changes.find((change) => change.Status === status).Time).toISOString();
}

for (const colorScheme of ["light", "dark"]) {
  browse(`why is checkout failing, and since when? (${colorScheme})`, async (page) => {
    await page.emulateMedia({ colorScheme });
    await open(page, "overview");
    const line = page.locator(".trouble", { hasText: "checkout-3 on" });
    await line.getByText("Depends on failing").getByRole("link", { name: "payments" }).waitFor();
    await line.getByRole("link", { name: "checkout" }).click();
    const findings = page.getByRole("region", { name: "What is failing" });
    const finding = (hasText) => findings.locator("li", { hasText });
    await finding("checkout-3").getByText("503 Service Unavailable").waitFor();
    await finding("checkout-3")
      .locator(`time[datetime="${await changedAt("checkout", "critical")}"]`)
      .waitFor();
    await finding("Upstream payments").getByText("connection refused").waitFor();
    await finding("Upstream payments")
      .locator(`time[datetime="${await changedAt("payments", "critical")}"]`)
      .waitFor();
    await finding("Upstream kafka, through payments").waitFor();
    await finding("Upstream postgres").getByText("denied by intentions").waitFor();
    await accessible(page);
    await page.getByRole("link", { name: "Topology" }).click();
    const upstreams = page.getByRole("region", { name: "Upstreams" });
    await upstreams.locator(".card.critical", { hasText: "payments" }).waitFor();
    assert.match(await upstreams.locator(".card").first().textContent(), /^postgres.*denied by intentions$/);
    assert.equal(await page.locator(".graph svg .denied").count(), 1);
    const callers = page.getByRole("region", { name: "Downstreams" }).locator(".card > a");
    assert.deepEqual((await callers.allTextContents()).sort(), ["graphql", "storefront"]);
  });

  browse(`an edit is shown before it is stored, and undone (${colorScheme})`, async (page) => {
    const [key, flags] = [`trial/${colorScheme}`, "3304740253564472344"];
    const lines = (middle) => ["a", "b", middle, "d"].join("\n");
    await ask(`/v1/kv/${key}?flags=${flags}`, "PUT", lines(`workers 8 ${MARKUP}`));
    await page.emulateMedia({ colorScheme });
    await open(page, `kv/${key}/edit`);
    await page.getByLabel(`Value of ${key}`).fill(`${lines(`workers 0 ${MARKUP}`)}\ne`);
    await page.getByRole("button", { name: "Save" }).click();
    await page.getByText("1 line removed, 2 added").waitFor();
    assert.deepEqual(await page.locator(".diff mark").allTextContents(), ["8", "0"]);
    assert.deepEqual(await page.locator(".diff .added code").allTextContents(), [`workers 0 ${MARKUP}`, "e"]);
    await accessible(page);
    await page.getByRole("button", { name: "Store the change" }).click();
    await page.getByRole("button", { name: "Compare and roll back" }).click();
    await page.getByText("2 lines removed, 1 added").waitFor();
    assert.equal(await page.locator("x-evil, img").count(), 0);
    await page.getByRole("button", { name: "Roll back", exact: true }).click();
    await page.locator(".versions li").nth(2).waitFor();
    assert.equal(await ask(`/v1/kv/${key}?raw`), lines(`workers 8 ${MARKUP}`));
    assert.deepEqual(
      (await ask(`/v1/changes?key=${key}`)).Changes.map((change) => change.Flags),
      Array(3).fill(Number(flags)),
    );
    assert.ok(
      (await (await fetch(new URL(`/v1/kv/${key}`, page.url()))).text()).includes(flags),
      "all 64 bits are kept",
    );
  });
}

browse("a rollback overwrites no change that it has not shown, and brings a deleted key back", async (page) => {
  for (const value of ["one", "two"]) await ask("/v1/kv/trial/raced", "PUT", value);
  await open(page, "kv/trial/raced/edit");
  await page.getByRole("button", { name: "Compare and roll back" }).click();
  await ask("/v1/kv/trial/raced", "PUT", "three");
  await page.getByRole("button", { name: "Roll back", exact: true }).click();
  await page.getByText("It was just changed by another client, so it was not rolled back.").waitFor();
  await ask("/v1/kv/trial/raced", "DELETE");
  await page.getByText("There is no such key").waitFor();
  await page.locator(".versions li", { hasText: "deleted" }).waitFor();
  await page.getByRole("button", { name: "Compare and roll back" }).first().click();
  await page.getByRole("button", { name: "Roll back", exact: true }).click();
  await page.waitForFunction(() => document.querySelector("textarea")?.value === "three");
});

browse("a version that only the next change kept is compared, with its CRLF, and rolled back", async (page) => {
  for (const value of ["a\r\n", "b\r\n"]) await ask("/v1/kv/trial/late", "PUT", value);
  const json = await ask("/v1/changes?key=trial/late&values");
  Object.assign(json.Changes[0], { HasValue: false, Value: undefined }); // written before its prefix was kept
  await page.route("**/v1/changes*", (route) => route.fulfill({ json }));
  await open(page, "kv/trial/late/edit");
  await page.getByLabel("Value of trial/late").waitFor();
  await page.getByRole("button", { name: "Compare and roll back" }).click();
  await page.locator(".diff .added code", { hasText: "a␍" }).waitFor();
  await page.getByRole("button", { name: "Roll back", exact: true }).click();
  await page.getByText("trial/late was rolled back").waitFor();
  assert.equal(await ask("/v1/kv/trial/late?raw"), "a\r\n");
});

browse("a key whose values are not kept says so", async (page) => {
  await ask("/v1/kv/unkept", "PUT", "secret");
  await open(page, "kv/unkept/edit");
  await page.getByLabel("Value of unkept").fill("other");
  await save(page);
  await page.getByText("value not kept").waitFor();
  await page.getByText("pyconsul kv keep").first().waitFor();
});

browse("a check that flaps is marked, in the timelines of its service and its node", async (page) => {
  const set = (Status) =>
    register("shaky", { Service: { Service: "wobbly" }, Check: { Name: "answers", ServiceID: "wobbly", Status } });
  for (const status of ["passing", "critical", "passing", "critical"]) await set(status);
  await open(page, "services/wobbly/timeline");
  await page.getByRole("img", { name: "4 changes, now critical" }).waitFor();
  assert.equal(await page.getByText("flapping").count(), 0);
  await set("warning");
  await page.locator(".lanes .tag.flapping").waitFor();
  await page.getByText("wobbly on shaky: critical → warning").waitFor();
  await visit(page, "nodes/shaky/health-checks");
  await page.locator(".lanes .tag.flapping").waitFor();
  await accessible(page);
  await deregister("shaky");
});

browse("without a journal, or beyond its start, no time is made up", async (page) => {
  let answer = { status: 410, json: { Index: 0, Reason: "history is off" } };
  await page.route("**/v1/changes*", (route) => route.fulfill(answer));
  for (const path of ["overview", "services/payments/instances", "services/payments/timeline", "kv/motd/edit"]) {
    await visit(page, path);
    await page
      .getByText(/not known\. .*history is off/i)
      .first()
      .waitFor();
    assert.equal(await page.locator("main time:not(.agent-findings *)").count(), 0, path);
  }
  answer = { json: { Index: 1e9, Changes: [], More: false, Since: { Time: new Date(Date.now() - 3.5 * 86_400_000) } } };
  await open(page, "overview");
  await page
    .getByText(/^since before .* \(over 3 days\)$/)
    .first()
    .waitFor();
});

browse("the routing chain shows routes, splits, subsets and failover", async (page) => {
  await open(page, "services/catalog/routing");
  await page.getByText("no instance in the mesh matches").first().waitFor();
  await settled(page);
  const cards = await page.locator(".chain .card").allInnerTexts();
  const wanted = [
    /^Requests by http/,
    /GET\s+path prefix \/search\s+rewrites to \//,
    /search-api/,
    /every request/,
    /90 %/,
    /catalog subset v3[^]*healthy/,
    /Failover 1\s+catalog subset v3 in dc2/,
    /10 %/,
    /subset v4[^]*no instance/,
  ];
  assert.equal(cards.length, wanted.length, cards.join("|"));
  for (const [at, pattern] of wanted.entries()) assert.match(cards[at], pattern);
});

browse("the graph has upstreams without instances, elsewhere and routed, and their names stay text", async (page) => {
  const Upstreams = [
    { DestinationName: MARKUP },
    { DestinationName: "archive", Datacenter: "dc2" },
    { DestinationName: "near-x", DestinationType: "prepared_query" },
    { DestinationName: "till" },
  ].map((upstream, at) => ({ ...upstream, LocalBindPort: 9000 + at }));
  await ask("/v1/config", "PUT", { Kind: "service-resolver", Name: "till", Redirect: { Service: "tax" } });
  await register("caller", { Service: { Service: "caller" } });
  const Proxy = { DestinationServiceName: "caller", Upstreams };
  await register("caller", { Service: { Service: "caller-proxy", Kind: "connect-proxy", Port: 1, Proxy } });
  await open(page, "services/caller/topology");
  const cards = page.getByRole("region", { name: "Upstreams" }).locator(".card");
  await cards.nth(3).waitFor();
  await settled(page);
  assert.deepEqual(await cards.locator("> :first-child").allTextContents(), [MARKUP, "tax", "archive", "near-x"]);
  assert.match((await cards.allTextContents()).join(), /no instances.*healthy.*in dc2.*prepared query/);
  assert.equal(await page.locator("x-evil, img").count(), 0);
  await deregister("caller");
  await ask("/v1/config/service-resolver/till", "DELETE");
});

browse("the last hour has commit time, loop lag and each change of leader", async (page) => {
  const now = Math.floor(Date.now() / 10_000) * 10;
  const pointsOf = (own) =>
    Array.from({ length: 360 }, (_, at) => {
      const [Leader, Term] = at < 100 ? ["server1", 2] : at < 103 ? ["", 3] : ["server2", at < 300 ? 4 : 5];
      const commits = { Commits: Number(Leader === own), CommitMeanMs: 2, CommitMaxMs: at === 50 ? 480 : 5 };
      return { Time: now - 3600 + at * 10, Leader, Term, LoopLagMs: at === 99 ? 1500 : 1, ...commits };
    });
  for (const [path, Node] of [
    ["agent", "server1"],
    ["leader", "server2"],
  ])
    await page.route(`**/${path}-history*`, (route) => route.fulfill({ json: { Node, Points: pointsOf(Node) } }));
  await open(page, "overview");
  const hour = page.getByRole("region", { name: "The last hour" });
  for (const words of [
    "mean 2.0 ms, at most 480 ms",
    "Loop lag of server1",
    "at most 1,500 ms",
    "2 changes, the last at",
  ])
    await hour.getByText(words).waitFor();
  assert.deepEqual(await hour.locator(".terms li").allTextContents(), ["server1", "no leader", "server2", "server2"]);
});

browse("a node without an agent shows what its checks expect, and that nobody runs them", async (page) => {
  const Definition = {
    HTTP: "http://127.0.0.1:1/up",
    Interval: "1h",
    Expect: { Status: [200, 401], JSON: { ok: true } },
  };
  const Output = "Expect.Status: wanted 200 or 401, got 503\nHTTP GET";
  await register("outside", {
    NodeMeta: { "external-node": "true" },
    Check: { Name: "Up", Status: "critical", Output, Definition },
  });
  await open(page, "nodes/outside/health-checks");
  await page.getByText("No agent runs this check: ").waitFor();
  await page.getByText("expects status 200 or 401, ok = true").waitFor();
  await page.locator(".check b.problem", { hasText: "got 503" }).waitFor();
  await deregister("outside");
});

browse("an external check tells who ran it last, and passes only while somebody runs it", async (page) => {
  const Check = { Name: "Up", ServiceID: "far", Status: "passing", Definition: { TCP: "127.0.0.1:1", Interval: "1h" } };
  await register("afar", { Service: { Service: "far" }, Check });
  await open(page, "services/far/instances");
  await page.getByText("The health of 1 instance is not known").waitFor();
  await page.locator("summary").getByText("unknown").waitFor();
  await page.locator(".check", { hasText: "No agent runs this check" }).getByText("unknown").waitFor();
  const [run] = await ask("/v1/health/external?node=afar");
  const LastRun = new Date().toISOString();
  let answer = { json: [{ ...run, State: "running", Agent: "server2", LastRun, LastRunBy: "server2" }] };
  await page.route("**/v1/health/external*", (route) => route.fulfill(answer));
  await open(page, "services/far/instances");
  await page.locator("p", { hasText: "by server2" }).locator(`time[datetime="${LastRun}"]`).waitFor();
  await page.locator(".check").getByText("passing").waitFor();
  answer = { status: 501, body: "the servers do not tell" };
  await open(page, "services/far/instances");
  await page.getByText("The agent that runs it is not known: the servers do not tell.").waitFor();
  await deregister("afar");
});

browse("behind a thousand changes of other checks, the time is still found", async (page) => {
  const Time = new Date().toISOString();
  const noise = { Index: 9, Time, Kind: "check", Op: "set", Node: "x", CheckID: "x", Status: "warning" };
  const json = { Index: 1e9, More: true, Since: { Time }, Changes: [noise] };
  await page.route(/\/v1\/changes\?kind=check&newest/, (route) => route.fulfill({ json }));
  await open(page, "overview");
  await page
    .locator(`.trouble time[datetime="${await changedAt("backup", "critical")}"]`)
    .first()
    .waitFor();
});

browse("a diff keeps every line of both texts, in order, and changes no more than it must", async () => {
  const load = async (name) => {
    const source = await readFile(new URL(`../../pyconsul_agent/interfaces/http/ui/${name}`, import.meta.url));
    return import(`data:text/javascript;base64,${source.toString("base64")}`);
  };
  await load("diff.min.js");
  const { diffLines } = await load("model/diff.js");
  const without = (lines, kind) =>
    lines
      .filter((line) => line.kind !== kind)
      .map((line) => line.text)
      .join("\n");
  const texts = ["", ...Array.from({ length: 81 }, (_, at) => [...at.toString(3)].join("\n").replaceAll("2", ""))];
  const long = (step) => Array.from({ length: 3000 }, (_, at) => at * step).join("\n");
  for (const [before, after] of [[long(2), long(3)], ...texts.flatMap((one) => texts.map((other) => [one, other]))]) {
    const lines = diffLines(before, after);
    assert.deepEqual([without(lines, "added"), without(lines, "removed")], [before, after]);
  }
  assert.equal(
    diffLines("a\nb\nc\nd", "x\nb\nc\ny")
      .map((line) => line.kind[0])
      .join(""),
    "rassra",
  );
});

browse(
  "two distant edits of a large value are two lines, and a comparison that takes too long says so",
  async (page) => {
    const lines = Array.from({ length: 30_000 }, (_, number) => String(number));
    await ask("/v1/kv/trial/long", "PUT", lines.join("\n"));
    await visit(page, "kv/trial/long/edit");
    const preview = async (edited) => {
      await page.locator("main textarea").evaluate((field, value) => {
        field.value = value;
        field.dispatchEvent(new Event("input", { bubbles: true }));
      }, edited.join("\n"));
      await page.getByRole("button", { name: "Save" }).click();
    };
    await preview(lines.with(100, "early").with(29_000, "late"));
    await page.getByText("2 lines removed, 2 added").waitFor();
    await page.getByRole("button", { name: "Cancel" }).click();
    await preview(lines.toReversed());
    await page.getByText("The values differ in too many lines to be compared.").waitFor();
    await page.getByRole("button", { name: "Store the change" }).click();
    await until(async () => (await ask("/v1/kv/trial/long?raw")).startsWith("29999"), "it is stored nevertheless");
  },
);
