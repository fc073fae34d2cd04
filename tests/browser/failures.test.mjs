/** No page turns a failed request into an empty or default value. */

import assert from "node:assert/strict";
import { accessible, agent, browse, guarded, open, secured, settled, summaryOf, visit } from "./browser.mjs";
import { manage } from "./editors.mjs";

const FAILURE = { status: 500, body: "injected failure" };
const PAGES = [
  "services",
  "overview",
  "services/payments/instances",
  "services/checkout/topology",
  "services/catalog/routing",
  "services/payments/timeline",
  "nodes",
  "nodes/data-01/health-checks",
  "peers",
  "kv",
  "kv/config/",
  "kv/config/payments/settings.json/edit",
  "intentions",
  "gateways",
  "config",
  "config/service-resolver/catalog",
  "queries",
  "history",
];
const ACCESS_PAGES = ["tokens", "tokens/00000000-0000-0000-0000-000000000002", "policies", "roles", "auth-methods"];

/** A request without what changes between its repetitions. */
function nameOf(request) {
  const { pathname, searchParams } = new URL(request.url());
  for (const parameter of ["index", "wait", "rights"]) searchParams.delete(parameter);
  return `${pathname}?${searchParams}`;
}

/** Loads a page once for each of its reads, with that one failing. The shell's are failed only on the first page. */
async function failEachRead(page, paths, at) {
  const seen = new Set();
  let failing = "";
  await page.route("**/v1/**", (route) => {
    if (route.request().method() === "GET") seen.add(nameOf(route.request()));
    return nameOf(route.request()) === failing ? route.fulfill(FAILURE) : route.fallback();
  });
  for (const [number, path] of paths.entries()) {
    failing = "";
    seen.clear();
    await (number ? visit(page, path, at) : open(page, path, at).then(() => settled(page)));
    const reads = [...seen].filter((name) => !number || !/^\/v1\/status\/(leader|problems)/.test(name));
    assert.ok(reads.length > 0, path);
    for (failing of reads) {
      await page.goto(`${at}/ui/dc1/${path}`);
      const said = /injected failure|no response from its servers/;
      await page
        .locator(".page-note", { hasText: said })
        .waitFor()
        .catch((cause) => assert.fail(new Error(`${path} does not say that ${failing} has failed`, { cause })));
    }
    failing = "";
    await open(page, path, at);
    await settled(page);
    assert.equal(await page.locator(".page-note").count(), 0, path);
  }
}

browse("every page says so if one of its requests fails", (page) => failEachRead(page, PAGES, agent));

guarded("so does every page of access control", (page) =>
  failEachRead(
    page,
    ACCESS_PAGES.map((path) => `acls/${path}`),
    secured,
  ),
);

browse("the note goes away once the request succeeds, and nothing is claimed until then", async (page) => {
  await page.route("**/v1/coordinate/nodes*", (route) => route.fulfill(FAILURE));
  await open(page, "nodes/data-01/health-checks");
  await page.getByRole("region", { name: "Round trip" }).getByText("Not known. injected failure").waitFor();
  await page.getByText("1 request failed.").click();
  await accessible(page);
  await page.unroute("**/v1/coordinate/nodes*");
  await page.locator(".page-note").waitFor({ state: "detached" });
});

browse("an upstream whose routing cannot be read is not called absent", async (page) => {
  const proxy = { Name: "caller", Nodes: ["n"], Instances: 1, Upstreams: [{ Name: "rerouted-db", Type: "service" }] };
  await page.route("**/v1/internal/ui/health-summary*", (route) => route.fulfill({ json: summaryOf([proxy]) }));
  await page.route(/\/v1\/(discovery-chain|config)\//, (route) => route.fulfill(FAILURE));
  await open(page, "services/caller/topology");
  await page.getByText("its routing is not known").first().waitFor();
  await visit(page, "overview");
  await page.getByText("Upstream reachability is unknown").waitFor();
  assert.equal(await page.locator(".trouble", { hasText: "rerouted-db" }).count(), 0);
});

guarded("a service whose check no agent runs is healthy on no page", async (page) => {
  const Definition = { TCP: "10.0.0.9:5432", Interval: "5s" };
  const Check = { Name: "port", ServiceID: "hosted-db", Status: "passing", Definition };
  const Service = { Service: "hosted-db", Port: 5432 };
  const NodeMeta = { "external-node": "true" };
  await manage("catalog/register", "PUT", { Node: "hosted", Address: "10.0.0.9", NodeMeta, Service, Check });
  await visit(page, "services?search=hosted-db", secured);
  await page.locator(".row .word.unknown", { hasText: /^unknown$/ }).waitFor();
  await visit(page, "nodes?search=hosted", secured);
  await page.locator(".row .health-columns .unknown").waitFor();
  await visit(page, "overview", secured);
  await page.locator('.fleet a[title="hosted-db: unknown"]').waitFor();
  assert.doesNotMatch(await page.locator("main").innerText(), /\b(\d+) of \1 instances healthy|Every check passes/);
  await page.keyboard.press("Control+k");
  await page.getByRole("combobox").fill("10.0.0.9:5432");
  await page.getByRole("option").getByText("unknown").waitFor();
  await page.keyboard.press("Escape");

  await page.route("**/v1/health/external*", (route) => route.fulfill({ json: [] }));
  await open(page, "services?search=hosted-db", secured);
  await page.locator(".row .word.passing").waitFor();
  await manage("catalog/deregister", "PUT", { Node: "hosted" });
});
