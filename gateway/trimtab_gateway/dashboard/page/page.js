// Reads `services` every few seconds and draws it. All text goes in as text, never as HTML.

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;
const REQUEST_ROWS = 3; // until a list is expanded; more push the next service far down
const MISSING = "–";
const HEALTH = {
  healthy: ["healthy", "good"],
  implausibly_fast: ["implausibly fast", "wait"],
  failing: ["failing", "bad"],
  stalled: ["stalled", "wait"],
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
// These refusals are intended, or the client's choice, so they are not shown in red.
const BENIGN_REFUSALS = ["abandoned", "yielded"];
// The failures that a client sees. A retried request may still succeed, and an unanswered one has lost its client.
const FAILURES = {
  no_server: "no server",
  refused: "status 429 or 503",
  server_error: "status 5xx",
  client_error: "status 4xx",
  error_event: "error in a stream",
  cut_stream: "stream cut",
};
const YIELDING = {
  low_priority: ["batch requests", "their priority is low"],
  job: ["stored jobs", "requests go first"],
  flood: ["requests without a tenant or API key", "has more than its share"],
  new_session: ["new sessions", "running sessions go first"],
  evicted_session: ["evicted sessions", "cached sessions go first"],
};
const GATES = {
  prefill_time: "spare prefill time",
  batch_slots: "room in a batch",
  kv_cache: "room in a KV cache",
  working_set: "room in a prefix cache",
  inferred_slots: "a free server",
  loaded_model: "a server with its model",
};

const expandedTables = new Set();
let answeredAt = null;

const sum = (values) => values.reduce((total, value) => total + value, 0);
const count = (value) => (known(value) ? Math.round(value).toLocaleString("en") : MISSING);
const rate = (value) => (known(value) ? value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 }) : MISSING);

const label = (text) => (text ? h("span", { class: "label" }, text) : null);
const figure = (name, value, details, tone) => h("span", {}, label(name), h("span", { class: `value ${tone ?? ""}` }, value), [details].flat().map(label));

const isBroken = ({ health }) => !known(health) || HEALTH[health]?.[1] === "bad";

function serversFigure({ servers }) {
  const working = servers.filter((server) => !isBroken(server));
  return figure("servers up", `${count(working.length)} of ${count(servers.length)}`, "", servers.some(isBroken) ? "bad" : "");
}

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
    figure("waiting", count(queue.waiting + queue.waiting_jobs), queue.waiting_jobs ? `jobs: ${count(queue.waiting_jobs)}` : "", queue.waiting ? "wait" : ""),
    figure("mean wait", seconds(queue.mean_wait_seconds)),
    figure("refused", count(sum(Object.values(queue.refused))), reasons, refusals.some(([reason]) => !BENIGN_REFUSALS.includes(reason)) ? "bad" : ""),
  ];
}

function failedFigure({ failures }) {
  const kinds = Object.keys(FAILURES).filter((kind) => failures[kind] > 0);
  const details = kinds.map((kind) => `${FAILURES[kind]}: ${count(failures[kind])}`);
  const tone = kinds.some((kind) => kind !== "client_error") ? "bad" : "wait";
  return figure("failed", count(sum(kinds.map((kind) => failures[kind]))), details, kinds.length ? tone : "");
}

function healthCell(server) {
  if (!known(server.health)) return [h("span", { class: "bad" }, "no address"), label("its host name is not resolved")];
  const [word, tone] = HEALTH[server.health] ?? [server.health, "wait"];
  if (server.starting) return [h("span", { class: "wait" }, "starting"), label("GET /health answers 503")];
  if (server.unweighted) return [h("span", { class: "wait" }, "ejected or terminating"), label(word)];
  return [h("span", { class: tone }, word), label(server.probe_error || server.load_problem)];
}

function bar(share) {
  if (!known(share)) return [MISSING];
  const fill = h("span", {});
  fill.style.width = `${share * 100}%`;
  return [h("span", { class: "bar", "aria-hidden": "true" }, fill), percent(share)];
}

function engineLabels({ ranks, slowdown }) {
  return [label(ranks && `${ranks} data-parallel ranks`), label(slowdown && `counts as ${slowdown.toFixed(1)} times slower`)];
}

// Return a function that renders a server's cell with one line for each of its engines.
const perEngine = (render, field = "engines") => ({ [field]: engines, health }) => {
  if (health === "down" || !known(health)) return MISSING;
  return engines.map((engine) => h("span", { class: engines.length > 1 && "rank" }, render(engine)));
};
const SLOT_COLUMNS = [
  ["slots in use", "n", perEngine(({ in_use: used, slots }) => (known(slots) ? `${count(used)} of ${count(slots)}` : count(used)), "capacity")],
  ["source", "", perEngine(({ source }) => source ?? MISSING, "capacity")],
];
const SWAP_COLUMNS = [
  ["loaded models", "long", ({ swaps }) => swaps.models.join(", ") || MISSING],
  ["loads", "n", ({ swaps }) => count(swaps.loads)],
  ["time loading", "n", ({ swaps }) => percent(swaps.time_share)],
];
const ENGINE_COLUMNS = [
  ["queue", "n", perEngine((engine) => count(engine.waiting))],
  ["KV cache", "", perEngine((engine) => bar(engine.kv_usage))],
];

function historyChart({ history }, options) {
  if (options.lines[0].values.some(known)) return chart({ at: history.at, ...options });
  const reason = history.at.length ? options.ifEmpty : "The chart starts within 10 s.";
  const head = h("div", { class: "head" }, h("h2", {}, options.title), h("span", { class: "now" }, options.now));
  return h("section", { class: "panel chart" }, head, h("p", { class: "caption" }, reason));
}

function latencyChart(service, title, field, ifEmpty, parts = []) {
  const value = seconds(service.traffic[field]);
  const isViolated = service.violated.includes(field);
  const now = isViolated ? h("b", { class: "bad" }, `${value}, above the target`) : value;
  const lines = [{ name: title, values: service.history[field], kind: isViolated ? "odd" : "main", label: parts.length ? "total" : "" }];
  lines.unshift(...parts); // the total is drawn on top
  return historyChart(service, { title, now, lines, ifEmpty, slo: service.slo?.[field], show: seconds });
}

function endToEndChart(service) {
  const parts = [
    { name: "wait in the gateway, p95", values: service.history.wait_seconds, kind: "waiting", label: "wait" },
    { name: "time on the server, p95", values: service.history.server_seconds, kind: "second", label: "server" },
  ];
  return latencyChart(service, "Latency, p95", "latency_seconds", "No request has succeeded.", parts.filter((part) => part.values.some(known)));
}

function requestsChart(service) {
  const { requests_per_second: sent, refused_per_second: refused } = service.history;
  const lines = [{ name: "sent to a server", values: sent, kind: "main", label: "sent" }];
  if (refused.some(Boolean)) lines.push({ name: "refused", values: refused, kind: "waiting", label: "refused" });
  return historyChart(service, { title: "Requests per second", now: rate(service.traffic.requests_per_second), lines, show: rate });
}

function tokenCharts(service) {
  const ifEmpty = "No engine has reported output tokens. vLLM and SGLang do so in their metrics.";
  const engineCount = sum(service.servers.map((server) => server.engines.length));
  const reporting = service.engines_reporting_tokens;
  const coverage = reporting && reporting < engineCount ? `, from ${reporting} of ${engineCount} engines` : "";
  const lines = [{ name: "output tokens", values: service.history.output_tokens_per_second, kind: "main" }];
  return [
    historyChart(service, { title: "Output tokens per second", now: rate(service.traffic.output_tokens_per_second) + coverage, lines, ifEmpty, show: rate }),
    latencyChart(service, "Time to first token, p95", "ttft_seconds", "No streaming request has been timed."),
    latencyChart(service, "Inter-token latency, mean", "itl_seconds", ifEmpty),
  ];
}

function charts(service) {
  const generatesTokens = service.llm && service.role !== "prefill";
  return h("div", { class: "charts" }, requestsChart(service), generatesTokens ? tokenCharts(service) : null, endToEndChart(service));
}

function bottleneckLine({ bottleneck, violated, servers }) {
  if (!bottleneck) return null;
  const tone = { none: violated.length || servers.some(isBroken) ? "soft" : "good", unknown: "soft" }[bottleneck.kind] ?? "wait";
  return h("p", { class: `bottleneck ${tone}` }, bottleneck.text);
}

function durationColumns(name, field) {
  return ["mean", "p95"].map((statistic) => [`${statistic} ${name}`, "n", (server) => seconds(server[field][statistic])]);
}

// A column is its heading, its class, and a function that renders a server's cell.
function serverColumns(service) {
  return [
    ["server", "long", (server) => [server.endpoint, label(server.description), ...engineLabels(server)]],
    ["health", "long", healthCell],
    ["share of requests", "", (server) => bar(server.share)],
    ["in flight", "n", (server) => count(server.in_flight)],
    ...SLOT_COLUMNS,
    ...(service.swaps ? SWAP_COLUMNS : []),
    ...(service.llm ? ENGINE_COLUMNS : []),
    ...(service.prefix_aware ? [["est. cache hits", "n", (server) => percent(server.cache_hit_rate)]] : []),
    ...(service.llm ? durationColumns("TTFT", "ttft_seconds") : []),
    ...(service.llm ? durationColumns("latency", "latency_seconds").slice(0, 1) : durationColumns("latency", "latency_seconds")),
  ];
}

function caption(service) {
  const sentences = [`Measured by this gateway in the last ${Math.round(service.window_seconds)} s. Times in this table exclude the wait in the gateway's queue.`];
  if (service.llm) sentences.push(service.slo ? "TTFT covers streaming requests." : "TTFT covers streaming requests, or a sample of them.");
  sentences.push(`${MISSING} means no data.`);
  return h("p", { class: "caption" }, sentences.join(" "));
}

const tableOf = (columns, items, id) => table(columns, items.map((item) => columns.map(([, , cell]) => cell(item))), id);

function serversPanel(service) {
  const title = h("h2", {}, "Servers");
  if (!service.servers.length) return h("section", { class: "panel" }, title, h("p", { class: "soft" }, service.asleep ? "None. The next request starts one." : "No server is known."));
  const columns = serverColumns(service);
  const shown = expandedTables.has(service.policy) ? service.servers : service.servers.slice(0, MAX_ROWS);
  const hiddenCount = service.servers.length - shown.length;
  const expand = () => { expandedTables.add(service.policy); refresh(); };
  return h("section", { class: "panel" }, title,
    tableOf(columns, shown, `servers-${service.policy}`),
    hiddenCount ? h("button", { id: `more-${service.policy}`, click: expand }, `Show ${hiddenCount} more`) : null,
    caption(service));
}

function yieldingPanel({ queue, policy }) {
  if (!queue.yielding.length) return null;
  const columns = [
    ["who", "long", (row) => row.tenant || YIELDING[row.reason][0]],
    ["why", "long", (row) => YIELDING[row.reason][1]],
    ["waiting", "n", (row) => count(row.waiting)],
    ["waiting for", "long", (row) => (row.reason === "job" && row.waits_for === "batch_slots" ? "a free slot" : GATES[row.waits_for] ?? MISSING)],
  ];
  return h("section", { class: "panel" }, h("h2", {}, "Yielding"), tableOf(columns, queue.yielding, `yielding-${policy}`));
}

// The reasons are spelled as in the access log, so that they can be searched for there and in the manual.
const REQUEST_COLUMNS = [
  ["request", "long", (row) => [`${row.method} ${row.path}`, label([row.job && "job", row.model, row.tenant].filter(Boolean).join(", "))]],
  ["ended at", "", (row) => new Date(row.ended_at * 1000).toLocaleTimeString([], { hourCycle: "h23" })],
  ["latency", "n", (row) => seconds(row.latency_seconds)],
  ["wait", "n", (row) => seconds(row.wait_seconds)],
  ["waited for", "", (row) => row.waited_for ?? MISSING],
  ["sent to", "long", (row) => row.server ?? MISSING],
  ["chosen by", "", (row) => row.chosen_by ?? MISSING],
];
const FAILED_REQUEST_COLUMNS = [...REQUEST_COLUMNS, ["result", "", (row) => [String(row.status || "client left"), label(row.reason)]]];

function requestsPanel(title, columns, rows, id) {
  if (!rows.length) return null;
  const shown = expandedTables.has(id) ? rows : rows.slice(0, REQUEST_ROWS);
  const expand = () => { expandedTables.add(id); refresh(); };
  return h("section", { class: "panel" }, h("h2", {}, `${title}, last 15 minutes`), tableOf(columns, shown, id),
    shown.length < rows.length ? h("button", { id: `more-${id}`, click: expand }, `Show ${rows.length - shown.length} more`) : null);
}

function modelsLine({ models, model_count: modelCount, llm }) {
  if (!modelCount) return llm ? "No model is known yet." : "";
  const more = modelCount > models.length ? ` and ${count(modelCount - models.length)} more` : "";
  return `${modelCount === 1 ? "Model" : "Models"}: ${models.join(", ")}${more}`;
}

function serviceSection(service) {
  const tags = [service.role && `${service.role} role`, service.prefix_aware && "cache-aware", service.asleep && "scaled to zero"].filter(Boolean);
  return h("article", { class: "stack" },
    h("h1", {}, service.policy, tags.flatMap((tag) => [" ", h("span", { class: "tag soft" }, tag)])),
    h("p", { class: "models soft" }, modelsLine(service), label(service.prefill_policy && `Prefill service: ${service.prefill_policy}`)),
    bottleneckLine(service),
    service.problems.length ? h("ul", { class: "notes" }, service.problems.map((problem) => h("li", {}, problem))) : null,
    h("section", { class: "panel figures" }, serversFigure(service), sloFigures(service), loadFigures(service), failedFigure(service),
      service.swaps ? figure("model load time", seconds(service.swaps.load_seconds)) : null),
    charts(service),
    yieldingPanel(service),
    serversPanel(service),
    requestsPanel("Slowest requests", REQUEST_COLUMNS, service.requests.slowest, `slowest-${service.policy}`),
    requestsPanel("Failed requests", FAILED_REQUEST_COLUMNS, service.requests.failed, `failed-${service.policy}`));
}

// A single service is its own summary.
function fleetPanels({ services, unidentified, tenants }) {
  const sum = (read) => services.reduce((total, service) => total + read(service), 0);
  const servers = [...services.flatMap((service) => service.servers), ...unidentified.map(() => ({ health: null }))];
  const summary = h("section", { class: "panel figures", id: "fleet" }, figure("services", count(services.length), ""), serversFigure({ servers }),
    figure("in flight", count(sum((service) => service.servers.reduce((total, server) => total + server.in_flight, 0))), ""),
    figure("waiting", count(sum((service) => service.queue.waiting + service.queue.waiting_jobs)), ""));
  const unknown = h("ul", { class: "notes" }, unidentified.map((server) => h("li", { class: "bad" }, `${server.endpoint} has never answered, so its model is unknown: ${server.probe_error}`)));
  const usage = h("section", { class: "panel" }, h("h2", {}, "Usage by tenant, since this gateway started"),
    table([["tenant"], ["input tokens", "n"], ["output tokens", "n"], ["responses without a count", "n"]], tenants.map((row) => [row.tenant, count(row.input), count(row.output), count(row.unmetered)]), "tenants"));
  return [(services.length > 1 || unidentified.length) && summary, unidentified.length && unknown, tenants.length && usage].filter(Boolean);
}

function backlogCharts({ at, queued }) {
  const used = Object.entries(queued).filter(([, values]) => values.some(Boolean));
  const drawn = used.map(([policy, values]) => chart({
    title: `Backlog of ${policy}`, now: `${count(values.at(-1))} queued`, at, show: rate, chartCount: used.length, lines: [{ name: "queued jobs", values, kind: "main" }],
  }));
  return drawn.length ? h("div", { class: "charts" }, drawn) : null;
}

const dateAndTime = (at) => (known(at) ? `${new Date(at * 1000).toLocaleDateString([], { month: "short", day: "numeric" })} ${clock(at)}` : MISSING);
const OPERATORS_ONLY = "hidden by --jobs-operators";
const BATCH_COLUMNS = [
  ["batch", "long", (batch) => [batch.id ?? OPERATORS_ONLY, label([batch.tenant, batch.model].filter(Boolean).join(", "))]],
  ["status", "", (batch) => batch.status],
  ["progress", "", (batch) => bar(batch.total ? (batch.completed + batch.failed) / batch.total : null)],
  ["lines", "n", (batch) => count(batch.total || null)],
  ["succeeded", "n", (batch) => count(batch.completed)],
  ["failed", "n", (batch) => h("span", { class: batch.failed > 0 && "bad" }, count(batch.failed))],
  ["expires", "", (batch) => dateAndTime(batch.expires_at)],
];
const FAILURE_COLUMNS = [
  ["job", "long", (job) => [job.id ?? OPERATORS_ONLY, label([job.tenant, job.service].filter(Boolean).join(", "))]],
  ["failed at", "", (job) => dateAndTime(job.finished_at)],
  ["attempts", "n", (job) => count(job.attempts)],
  ["error", "long", (job) => job.error ?? (job.status_code ? `status ${job.status_code}` : MISSING)],
];

function jobPanels({ jobs, services }) {
  if (!jobs) return [];
  const panel = (title, columns, rows, id) => rows.length && h("section", { class: "panel" }, h("h2", {}, title), tableOf(columns, rows, id));
  const fullReason = jobs.storage?.full_reason;
  return [
    fullReason && h("ul", { class: "notes" }, h("li", { class: "bad" }, `New jobs are refused: ${fullReason}. Delete results or files.`)),
    queuesPanel(jobs, true, Object.fromEntries(services.map(({ policy, queue }) => [policy, queue.waiting_jobs]))),
    backlogCharts(jobs.history),
    panel("Batches", BATCH_COLUMNS, jobs.batches, "batches"),
    panel("Recent failures", FAILURE_COLUMNS, jobs.failures, "job-failures"),
  ];
}

function draw(data) {
  const { services } = data;
  const unrouted = requestsPanel("Requests that reached no service", FAILED_REQUEST_COLUMNS, data.unrouted_requests, "unrouted");
  const panels = [...fleetPanels(data), unrouted, ...jobPanels(data)].filter(Boolean);
  render("", ...(panels.length ? [h("article", { class: "stack" }, panels)] : []), ...(services.length ? services.map(serviceSection) : [h("p", {}, "This gateway has no services.")]));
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
  answeredAt = Date.now() / 1000;
  draw(data);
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
