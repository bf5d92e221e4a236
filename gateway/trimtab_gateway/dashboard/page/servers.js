// The health and the table of a service's servers.

const HEALTH = {
  healthy: ["healthy", "good"],
  implausibly_fast: ["implausibly fast", "wait"],
  failing: ["failing", "bad"],
  stalled: ["stalled", "bad"],
  down: ["down", "bad"],
};

const isUp = ({ health }) => known(health) && HEALTH[health]?.[1] !== "bad";
const inFlight = (servers) => sum(servers.map((server) => server.in_flight));

const serversUp = (servers) => `${count(servers.filter(isUp).length)} of ${count(servers.length)}`;
const serversFigure = (servers) => figure("servers up", serversUp(servers), "", servers.every(isUp) ? "" : "bad");

function healthCell(server) {
  if (!known(server.health)) return [h("span", { class: "bad" }, "no address"), label("its host name is not resolved")];
  const [word, tone] = HEALTH[server.health] ?? [server.health, "wait"];
  if (server.starting) return [h("span", { class: "wait" }, "starting"), label("GET /health answers 503")];
  if (server.unweighted) return [h("span", { class: "wait" }, "ejected or terminating"), label(word)];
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
  ["loaded models", "long", ({ swaps }) => swaps.models.join(", ") || MISSING],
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
  if (service.job_attempts.sent) sentences.push("The figures include job attempts.");
  sentences.push(`${MISSING} means no data.`);
  return h("p", { class: "caption" }, sentences.join(" "));
}

function serversPanel(service) {
  const id = `servers-${service.policy}`;
  if (!service.servers.length) return panel(id, "Servers", h("p", { class: "soft" }, service.asleep ? "None. The next request starts one." : "No server is known."));
  return panel(id, "Servers", expandableTable(serverColumns(service), service.servers, id, (server) => server.endpoint, MAX_ROWS), caption(service));
}
