// The health and the table of a service's servers.

const MIN_OTHER_SHARE = 0.0005; // less would be shown as 0.0 %
const HEALTH = {
  healthy: ["healthy", "good"],
  implausibly_fast: ["implausibly fast", "wait"],
  failing: ["failing", "bad"],
  stalled: ["stalled", "bad"],
  down: ["down", "bad"],
};

const isUp = ({ health }) => known(health) && HEALTH[health]?.[1] !== "bad";
const failsAll = ({ requests, failures }) => requests > 0 && failedCount(failures) - (failures.client_error ?? 0) === requests;
const inFlight = (servers) => sum(servers.map((server) => server.in_flight));

const serversUp = (servers) => `${count(servers.filter(isUp).length)} of ${count(servers.length)}`;
const serversFigure = (servers) => figure("servers up", serversUp(servers), "", servers.every(isUp) ? "" : "bad");

function healthCell(server, { hang }) {
  if (!known(server.health)) return [h("span", { class: "bad" }, "no address"), label("its host name is not resolved")];
  const [word, tone] = HEALTH[server.health] ?? [server.health, "wait"];
  if (server.starting) return [h("span", { class: "wait" }, "starting"), label("GET /health answers 503")];
  if (server.unweighted) return [h("span", { class: "wait" }, "ejected or terminating"), label(word)];
  if (tone === "good" && hang) return [h("span", { class: "wait" }, "passes its health check"), label("but no request is answered")];
  if (tone === "good" && failsAll(server)) return [h("span", { class: "wait" }, "passes its health check"), label("but its recent requests have all failed")];
  return [h("span", { class: tone }, word), label(server.probe_error || server.load_problem)];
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
  ["loaded models", "long labelled", ({ swaps }) => swaps.models.join(", ") || MISSING],
  ["loads", "n", ({ swaps }) => count(swaps.loads)],
  ["time loading", "n", ({ swaps }) => percent(swaps.time_share)],
];
const ENGINE_COLUMNS = [
  ["queue", "n", perEngine((engine) => count(engine.waiting))],
  ["KV cache", "", perEngine((engine) => bar(engine.kv_usage))],
];

function durationColumns(name, field) {
  return ["mean", "p95"].map((statistic) => [`${statistic} ${name}`, "n", (server) => seconds(server[field][statistic])]);
}

function serverColumns(service) {
  const hasFailures = service.servers.some((server) => failedCount(server.failures));
  return [
    ["server", "long", (server) => [server.endpoint, label(server.description), ...engineLabels(server)]],
    ["health", "long", (server) => healthCell(server, service)],
    ["share of requests", "", (server) => bar(server.share)],
    ...(hasFailures ? [["failed", "n", ({ failures }) => countCell(failedCount(failures), failureTone(failures))]] : []),
    ...(service.retried ? [["retries", "n", (server) => countCell(server.retries, "wait")]] : []),
    ["in flight", "n", (server) => count(server.in_flight)],
    ...(isWhole(service) ? sharedLoadColumns(service) : []),
  ];
}

function sharedLoadColumns(service) {
  return [
    ...SLOT_COLUMNS,
    ...(service.swaps ? SWAP_COLUMNS : []),
    ...(service.llm ? ENGINE_COLUMNS : []),
    ...(service.prefix_aware ? [["est. cache hits", "n", (server) => percent(server.cache_hit_rate)]] : []),
    ...(service.llm ? durationColumns("TTFT", "ttft_seconds") : []),
    ...(service.llm ? durationColumns("latency", "latency_seconds").slice(0, 1) : durationColumns("latency", "latency_seconds")),
  ];
}

function caption(service) {
  const sentences = [`Measured by this gateway ${period(service)}. A request counts for the server on which it ended.`];
  const otherShare = service.servers.some((server) => known(server.share)) ? 1 - sum(service.servers.map((server) => server.share)) : 0;
  if (otherShare > MIN_OTHER_SHARE) sentences.push(`${percent(otherShare)} ended on servers that have left, or belong to another service.`);
  if (service.retried) sentences.push("Retries count for the server that was tried first.");
  if (isWhole(service)) sentences.push("Times exclude the wait in the gateway's queue.");
  if (isWhole(service) && service.llm) sentences.push(service.slo ? "TTFT covers streaming requests." : "TTFT covers streaming requests, or a sample of them.");
  if (service.job_attempts.sent) sentences.push("The figures include job attempts.");
  sentences.push(`${MISSING} means no data.`);
  return h("p", { class: "caption" }, sentences.join(" "));
}

function serversPanel(service) {
  const id = `servers-${service.policy}`;
  if (!service.servers.length) return panel(id, "Servers", h("p", { class: "soft" }, service.asleep ? "None. The next request starts one." : "No server is known."));
  return panel(id, "Servers", expandableTable(serverColumns(service), service.servers, id, (server) => server.endpoint, MAX_ROWS), caption(service));
}
