"use strict";
// Reads `services` every few seconds and draws it. All text goes in as text, never as HTML.

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;
const MAX_ROWS = 50;
const MISSING = "–";
const HEALTH = {
  healthy: ["healthy", "good"],
  implausibly_fast: ["implausibly fast", "wait"],
  failing: ["failing", "bad"],
  stalled: ["stalled", "bad"],
  down: ["down", "bad"],
};
const REFUSALS = {
  timeout: "timed out",
  queue_full: "queue full",
  cold_start: "cold start",
  buffer_full: "buffer full",
  abandoned: "client left",
  yielded: "no spare capacity",
  cache_full: "caches full",
};
const YIELDING = {
  low_priority: ["batch requests", "their priority is low"],
  flood: ["requests without a tenant or API key", "has more than its share"],
  new_session: ["new sessions", "running sessions go first"],
  evicted_session: ["evicted sessions", "cached sessions go first"],
};
const GATES = {
  prefill_time: "spare prefill time",
  batch_slots: "room in a batch",
  kv_cache: "room in a KV cache",
  working_set: "room in a prefix cache",
};

const main = document.getElementById("main");
const age = document.getElementById("age");
const expandedPolicies = new Set();
let answeredAt = null;

function h(tag, attributes, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") node.addEventListener(name, value);
    else if (value) node.setAttribute(name, value);
  }
  node.append(...children.flat().filter((child) => known(child) && child !== ""));
  return node;
}

const known = (value) => value !== null && value !== undefined;
const sum = (values) => values.reduce((total, value) => total + value, 0);
const clock = (date) => date.toLocaleTimeString([], { hour12: false });
const count = (value) => Math.round(value).toLocaleString("en");
const percent = (share) => (known(share) ? `${(share * 100).toFixed(share < 0.0995 && share > 0 ? 1 : 0)} %` : MISSING);
function seconds(value) {
  if (!known(value)) return MISSING;
  if (value < 1) return `${Number((value * 1000).toFixed(value < 0.01 ? 1 : 0))} ms`;
  return `${value < 10 ? value.toFixed(2) : Math.round(value)} s`;
}

const label = (text) => (text ? h("span", { class: "label" }, text) : null);
const figure = (name, value, details, tone) => h("span", {}, label(name), h("span", { class: `value ${tone ?? ""}` }, value), [details].flat().map(label));

function sloFigures({ slo }) {
  if (!slo) return [figure("SLO", MISSING, "none is enforced", "soft")];
  const targets = [["TTFT", slo.ttft_seconds], ["ITL", slo.itl_seconds], ["latency", slo.latency_seconds]].filter(([, target]) => known(target));
  return targets.length ? targets.map(([name, target]) => figure(`${name} target`, seconds(target))) : [figure("SLO", "not set", "", "soft")];
}

function loadFigures({ servers, queue, window_seconds: windowSeconds }) {
  const period = `in the last ${Math.round(windowSeconds)} s`;
  const refusals = Object.entries(queue.refused).filter(([, requests]) => requests > 0);
  const reasons = refusals.map(([reason, requests]) => `${REFUSALS[reason] ?? reason}: ${count(requests)}`);
  return [
    figure("requests", count(sum(servers.map((server) => server.requests))), period),
    figure("in flight", count(sum(servers.map((server) => server.in_flight)))),
    figure("waiting", count(queue.waiting), "", queue.waiting ? "wait" : ""),
    figure("mean wait", seconds(queue.mean_wait_seconds)),
    figure("refused", count(sum(Object.values(queue.refused))), reasons, reasons.length ? "bad" : ""),
  ];
}

function healthCell(server) {
  if (!known(server.health)) return [h("span", { class: "bad" }, "no address"), label("its host name is not resolved")];
  const [word, tone] = HEALTH[server.health] ?? [server.health, "wait"];
  if (server.unweighted) return [h("span", { class: "wait" }, "ejected or terminating"), label(word)];
  return [h("span", { class: tone }, word), label(server.probe_error || server.load_problem)];
}

function shareCell({ share }) {
  if (!known(share)) return MISSING;
  const fill = h("span", {});
  fill.style.width = `${share * 100}%`;
  return [h("span", { class: "bar", "aria-hidden": "true" }, fill), percent(share)];
}

function loadLabel({ waiting, kv_usage: kvUsage, slots }) {
  const parts = [slots && `slots: ${count(slots)}`, waiting >= 0.5 && `queued: ${count(waiting)}`, kvUsage && `KV cache: ${percent(kvUsage)}`];
  return label(parts.filter(Boolean).join(", "));
}

function engineLabels({ ranks, slowdown, load }) {
  return [label(ranks && `${ranks} data-parallel ranks`), label(slowdown && `counts as ${slowdown.toFixed(1)} times slower`), loadLabel(load)];
}

function durationColumns(name, field) {
  return ["mean", "p95"].map((statistic) => [`${statistic} ${name}`, "n", (server) => seconds(server[field][statistic])]);
}

// A column is its heading, its class, and a function that renders a server's cell.
function serverColumns(service) {
  return [
    ["server", "long", (server) => [server.endpoint, label(server.description), ...engineLabels(server)]],
    ["health", "long", healthCell],
    ["share of requests", "", shareCell],
    ["in flight", "n", (server) => count(server.in_flight)],
    ...(service.prefix_aware ? [["est. cache hits", "n", (server) => percent(server.cache_hit_rate)]] : []),
    ...(service.llm ? durationColumns("TTFT", "ttft_seconds") : []),
    ...(service.llm ? durationColumns("latency", "latency_seconds").slice(0, 1) : durationColumns("latency", "latency_seconds")),
  ];
}

function caption(service) {
  const sentences = [`Measured by this gateway in the last ${Math.round(service.window_seconds)} s. Times exclude the wait in the queue.`];
  if (service.llm) sentences.push(service.slo ? "TTFT covers streaming requests." : "TTFT covers streaming requests, or a sample of them.");
  sentences.push(`${MISSING} means no data.`);
  return h("p", { class: "caption" }, sentences.join(" "));
}

function table(columns, items) {
  const head = h("tr", {}, columns.map(([name, kind]) => h("th", { scope: "col", class: kind }, name)));
  const rows = items.map((item) => h("tr", {}, columns.map(([name, kind, cell]) => h("td", { class: kind, "data-head": name }, cell(item)))));
  return h("table", {}, h("thead", {}, head), h("tbody", {}, rows));
}

function serversPanel(service) {
  const title = h("h2", {}, "Servers");
  if (!service.servers.length) return h("section", { class: "panel" }, title, h("p", { class: "soft" }, service.asleep ? "None. The next request starts one." : "No server is known."));
  const columns = serverColumns(service);
  const shown = expandedPolicies.has(service.policy) ? service.servers : service.servers.slice(0, MAX_ROWS);
  const hiddenCount = service.servers.length - shown.length;
  const expand = () => { expandedPolicies.add(service.policy); refresh(); };
  return h("section", { class: "panel" }, title,
    h("div", { class: "scroll", id: `servers-${service.policy}`, tabindex: "0", role: "region", "aria-label": "servers" }, table(columns, shown)),
    hiddenCount ? h("button", { id: `more-${service.policy}`, click: expand }, `Show ${hiddenCount} more`) : null,
    caption(service));
}

function yieldingPanel({ queue }) {
  if (!queue.yielding.length) return null;
  const columns = [
    ["who", "long", (row) => row.tenant || YIELDING[row.reason][0]],
    ["why", "long", (row) => YIELDING[row.reason][1]],
    ["waiting", "n", (row) => count(row.waiting)],
    ["waiting for", "long", (row) => GATES[row.waits_for] ?? MISSING],
  ];
  return h("section", { class: "panel" }, h("h2", {}, "Yielding"), table(columns, queue.yielding));
}

function modelsLine({ models, model_count: modelCount, llm }) {
  if (!modelCount) return llm ? "No model is known yet." : "";
  const more = modelCount > models.length ? ` and ${count(modelCount - models.length)} more` : "";
  return `${modelCount === 1 ? "Model" : "Models"}: ${models.join(", ")}${more}`;
}

function serviceSection(service) {
  const tags = [service.prefix_aware && "cache-aware", service.asleep && "scaled to zero"].filter(Boolean);
  return h("article", {},
    h("h1", {}, service.policy, tags.flatMap((tag) => [" ", h("span", { class: "tag soft" }, tag)])),
    h("p", { class: "models soft" }, modelsLine(service)),
    service.problems.length ? h("ul", { class: "notes" }, service.problems.map((problem) => h("li", {}, problem))) : null,
    h("section", { class: "panel figures" }, sloFigures(service), loadFigures(service)),
    yieldingPanel(service),
    serversPanel(service));
}

// Replace the page's content, and keep the focus and the tables' scroll positions.
function draw(services) {
  const focusedId = document.activeElement?.id;
  const scrolled = [...main.querySelectorAll(".scroll")].map((box) => [box.id, box.scrollLeft]);
  main.replaceChildren(...(services.length ? services.map(serviceSection) : [h("p", {}, "This gateway has no services.")]));
  for (const [id, left] of scrolled) document.getElementById(id)?.scrollTo(left, 0);
  if (focusedId) document.getElementById(focusedId)?.focus({ preventScroll: true });
}

function showStatus(text, isOld) {
  age.textContent = text;
  age.classList.toggle("old", isOld);
  main.classList.toggle("old", isOld);
}

async function refresh() {
  let data;
  try {
    // fetch refuses a relative URL if the page's address includes a password.
    const url = new URL("services", location.origin + location.pathname);
    const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.status === 401) return showStatus("The API key is no longer valid; reload the page to enter another", true);
    if (!response.ok) throw new Error(`status ${response.status}`);
    data = await response.json();
  } catch {
    showStatus(answeredAt ? `The gateway has been unreachable since ${clock(answeredAt)}` : "The gateway is unreachable", true);
    return;
  }
  answeredAt = new Date();
  draw(data.services);
  showStatus("live", false);
}

// Each request waits for the one before it, so that they do not pile up on a busy gateway.
async function refreshRegularly() {
  try {
    if (!document.hidden || !answeredAt) await refresh();
  } finally {
    setTimeout(refreshRegularly, REFRESH_MS);
  }
}

document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
refreshRegularly();
