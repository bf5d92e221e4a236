// The figures and tables of the requests that clients wait for.

const REQUEST_ROWS = 3; // until a list is expanded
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
  timeout: "timed out",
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
const hasHarmfulRefusals = ({ queue }) => Object.entries(queue.refused).some(([reason, requests]) => requests > 0 && !BENIGN_REFUSALS.includes(reason));
const failedKinds = (failures) => Object.keys(FAILURES).filter((kind) => failures[kind] > 0);
const failedCount = (failures) => sum(failedKinds(failures).map((kind) => failures[kind]));
const failureDetails = (failures) => failedKinds(failures).map((kind) => `${FAILURES[kind]}: ${count(failures[kind])}`);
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
    figure("mean wait", seconds(queue.mean_wait_seconds)),
    figure("refused", count(refusedCount(service)), reasons, hasHarmfulRefusals(service) ? "bad" : ""),
    figure("failed", count(failedCount(failures)), failureDetails(failures), failureTone(failures)),
  ];
}

function yieldingPanel({ queue, policy }) {
  if (!queue.yielding.length) return null;
  const id = `yielding-${policy}`;
  const columns = [
    ["who", "long", (row) => row.tenant || YIELDING[row.reason][0]],
    ["why", "long", (row) => YIELDING[row.reason][1]],
    ["waiting", "n", (row) => count(row.waiting)],
    ["waiting for", "long", (row) => (row.reason === "job" && row.waits_for === "batch_slots" ? "a free slot" : GATES[row.waits_for] ?? MISSING)],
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
  ["sent to", "long", (row) => row.server ?? MISSING],
  ["chosen by", "", (row) => row.chosen_by ?? MISSING],
];
const FAILED_REQUEST_COLUMNS = [...REQUEST_COLUMNS, ["result", "", (row) => [String(row.status || "client left"), label(row.reason)]]];

function requestsPanel(title, columns, rows, id) {
  if (!rows.length) return null;
  const keyOf = (row) => row.latency_seconds; // a request's id is not shown, and its time is all but unique
  return panel(id, `${title}, last 15 minutes`, expandableTable(columns, rows, id, keyOf, REQUEST_ROWS));
}
