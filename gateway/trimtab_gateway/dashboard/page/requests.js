// The figures and tables of the requests that clients wait for.

const REQUEST_ROWS = 3; // until a list is expanded
const REFUSALS = {
  timeout: "timed out",
  queue_full: "queue full",
  cold_start: "cold start",
  buffer_full: "buffer full",
  yielded: "no spare capacity",
  cache_full: "caches full",
};
// How a request can end for its client, apart from a success and a refusal by the gateway.
const FAILURES = {
  no_server: "no server",
  server_unreachable: "server down or unreachable",
  refused: "server answered 429 or 503",
  server_error: "status 5xx",
  client_error: "status 4xx",
  error_event: "error in a stream",
  cut_stream: "stream cut",
  timeout: "timed out",
  unanswered: "client left unanswered",
};
const YIELDING = {
  low_priority: ["batch requests", "their priority is low"],
  job: ["dequeued jobs", "requests go first"],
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

const refusedCount = ({ queue }) => sum(Object.values(queue.refused));
const hasHarmfulRefusals = (service) => refusedCount(service) > service.queue.refused.yielded; // yielding is intended
const failedKinds = (failures) => Object.keys(FAILURES).filter((kind) => failures[kind] > 0);
const failedCount = (failures) => sum(failedKinds(failures).map((kind) => failures[kind]));
const failureDetails = (failures) => failedKinds(failures).map((kind) => `${FAILURES[kind]}: ${count(failures[kind])}`);
const isWhole = (service) => !known(service.tenant); // a tenant's key gets no figure that includes the others
const period = (service) => `in the last ${Math.round(service.window_seconds)} s`;

function failureTone(failures) {
  const kinds = failedKinds(failures);
  if (!kinds.length) return "";
  return kinds.some((kind) => kind !== "client_error") ? "bad" : "wait";
}

function requestFigures(service) {
  const { queue, failures } = service;
  const refusals = Object.entries(queue.refused).filter(([, requests]) => requests > 0);
  const reasons = refusals.map(([reason, requests]) => `${REFUSALS[reason] ?? reason}: ${count(requests)}`);
  return [
    figure("requests", count(service.sent), period(service)),
    figure("in flight", count(inFlight(service.servers)), service.job_queue?.running ? "with jobs" : ""),
    figure("waiting", count(queue.waiting), "", queue.waiting ? "wait" : ""),
    isWhole(service) ? figure("mean wait", seconds(queue.mean_wait_seconds)) : null,
    figure("refused", count(refusedCount(service)), reasons, hasHarmfulRefusals(service) ? "bad" : ""),
    figure("failed", count(failedCount(failures)), failureDetails(failures), failureTone(failures)),
    service.retried ? figure("retried", count(service.retried), service.job_attempts.sent ? "with job attempts" : "", "wait") : null,
    service.combining ? combiningFigure(service.combining) : null,
  ];
}

function combiningFigure({ requests, calls, failed_calls: failedCalls, total_requests: total }) {
  const details = [
    calls ? `in ${counted(calls, "combined call")}` : "combining is on",
    failedCalls ? `${counted(failedCalls, "combined call")} failed` : "",
    total > requests ? `${count(total)} since the start` : "",
  ];
  return figure("combined", count(requests), details, failedCalls ? "wait" : "");
}

function yieldingPanel({ queue, policy }) {
  if (!queue.yielding.length) return null;
  const id = `yielding-${policy}`;
  const columns = [
    ["who", "long", (row) => row.tenant || YIELDING[row.reason][0]],
    ["why", "long", (row) => YIELDING[row.reason][1]],
    ["waiting", "n", (row) => count(row.waiting)],
    ["waiting for", "long labelled", (row) => (row.reason === "job" && row.waits_for === "batch_slots" ? "a free slot" : GATES[row.waits_for] ?? MISSING)],
  ];
  return panel(id, "Yielding", tableOf(columns, queue.yielding, id, (row) => `${row.reason}/${row.tenant}`));
}

// The reasons are spelled as in the access log, so that they can be searched for there and in the manual.
const REQUEST_COLUMNS = [
  ["request", "long", (row) => [`${row.method} ${row.path}`, label([row.job && "job attempt", row.model, row.tenant].filter(Boolean).join(", "))]],
  ["ended at", "", (row) => new Date(row.ended_at * 1000).toLocaleTimeString([], { hourCycle: "h23" })],
  ["latency", "n", (row) => seconds(row.latency_seconds)],
  ["wait", "n", (row) => seconds(row.wait_seconds)],
  ["waited for", "", (row) => row.waited_for ?? MISSING],
  ["sent to", "long labelled", (row) => row.server ?? MISSING],
  ["chosen by", "", (row) => row.chosen_by ?? MISSING],
];
const REASONS = { refused: "refused by the server" }; // the figure "refused" counts only the gateway's own
const FAILED_REQUEST_COLUMNS = [...REQUEST_COLUMNS, ["result", "", (row) => [String(row.status || "client left"), label(REASONS[row.reason] ?? row.reason)]]];

function requestsPanel(title, columns, rows, id) {
  if (!rows.length) return null;
  // A request's id is not shown, and its time is all but unique.
  const keyOf = ({ latency_seconds: latency }, place) => `${latency}/${place - rows.findIndex((row) => row.latency_seconds === latency)}`;
  return panel(id, `${title}, last 15 minutes`, expandableTable(columns, rows, id, keyOf, REQUEST_ROWS));
}
