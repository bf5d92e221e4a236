// The list of services, with the broken ones first, and the panels that belong to no single service.

const LONG_WAIT_SECONDS = 1; // with less, busy services would keep changing places
const VIOLATIONS = { ttft_seconds: "p95 TTFT", itl_seconds: "mean ITL", latency_seconds: "p95 latency" };

// Each check returns a finding, or nothing. A lower rank is listed first.
const finding = (rank, tone) => (text) => ({ rank, tone, text });
const outage = finding(0, "bad"), fault = finding(1, "bad"), warning = finding(2, "wait");

function checkServers({ servers, asleep }) {
  if (asleep) return null;
  if (!servers.length) return outage("no server is known");
  const missing = servers.filter((server) => !isUp(server));
  const broken = missing.filter((server) => !server.starting);
  if (!broken.length) return missing.length && warning(`servers starting: ${count(missing.length)}`);
  const more = broken.length > 1 ? `, and ${count(broken.length - 1)} more ${broken.length === 2 ? "is" : "are"} not up` : "";
  const text = `${broken[0].endpoint} is ${broken[0].health ?? "not resolved"}${more}`;
  return servers.some(isUp) ? fault(text) : outage(text);
}

// When no request succeeds, a service is as broken as one without servers, even if their health checks pass.
function checkRequests({ sent, failures, hang }) {
  if (hang) return outage(`hangs: ${hang.summary}`);
  if (failureTone(failures) !== "bad") return null;
  const failed = failedCount(failures) - (failures.client_error ?? 0);
  const text = failed === failures.unanswered ? "clients leave unanswered" : "requests fail";
  return failed === sent ? outage(text) : fault(text);
}

// The other checks have already named the servers that are not up, and the clients that left.
function checkProblems({ problems, servers }) {
  const missing = servers.filter((server) => !isUp(server));
  const isNamed = (text) => missing.some(({ endpoint }) => text.startsWith(`${endpoint} is `)) || text.endsWith("their client left");
  const text = problems.find((each) => !isNamed(each));
  return text && warning(text);
}

const CHECKS = [
  checkServers,
  checkRequests,
  ({ violated }) => violated.length && fault(`SLO violated: ${violated.map((field) => VIOLATIONS[field]).join(", ")}`),
  (service) => hasHarmfulRefusals(service) && fault("requests are refused"),
  ({ job_queue: queue }) => queue?.outage && fault(`jobs are held back: ${queue.outage}`),
  ({ job_queue: queue }) => queue?.pause_reason && warning(`jobs are paused: ${queue.pause_reason}`),
  (service) => !service.hang && failureTone(jobFailures(service)) === "bad" && warning("job attempts fail"),
  ({ queue, hang }) => !hang && queue.waiting && (queue.mean_wait_seconds ?? Infinity) > LONG_WAIT_SECONDS && warning("requests wait in the gateway"),
  ({ combining }) => combining?.failed_calls && warning("combined calls fail"),
  checkProblems,
];

function sortByFindings(services) {
  const checked = services.map((service) => ({ ...service, findings: CHECKS.map((check) => check(service)).filter(Boolean) }));
  const rankOf = ({ findings }) => Math.min(...findings.map(({ rank }) => rank), Number.MAX_SAFE_INTEGER);
  return checked.sort((a, b) => rankOf(a) - rankOf(b) || a.policy.localeCompare(b.policy, "en", { numeric: true }));
}

function findingsCell({ findings }) {
  if (!findings.length) return h("span", { class: "soft none" }, "none");
  return findings.map(({ tone, text }) => h("span", { class: `finding ${tone}` }, text));
}

// A phone leaves out the cells of the class "none".
const countCell = (value, tone) => h("span", { class: value ? tone : "soft none" }, count(value));
const serviceLink = ({ policy }) => h("a", { class: "link", id: `to-${policy}`, href: `#/${policy.split("/").map(encodeURIComponent).join("/")}` }, policy);
const SERVICE_COLUMNS = [
  ["service", "long", (service) => [serviceLink(service), ...serviceTags(service)]],
  ["problems", "long", findingsCell],
  ["servers up", "n", ({ servers }) => h("span", { class: !servers.every(isUp) && "bad" }, serversUp(servers))],
  ["requests", "n", (service) => count(service.sent)],
  ["failed", "n", ({ failures }) => countCell(failedCount(failures), failureTone(failures))],
  ["refused", "n", (service) => countCell(refusedCount(service), hasHarmfulRefusals(service) && "bad")],
  ["waiting", "n", ({ queue }) => countCell(queue.waiting, "wait")],
  ["p95 latency", "n", ({ traffic: { latency_seconds: latency } }) => h("span", { class: !known(latency) && "soft none" }, seconds(latency))],
];
const JOBS_COLUMN = ["jobs queued", "n", ({ job_queue: queue }) => countCell(queue?.backlog)];

function serviceList({ services, unidentified, jobs }) {
  if (!services.length) return [h("p", {}, "This gateway has no services.")];
  const sorted = sortByFindings(services);
  const troubled = sorted.filter(({ findings }) => findings.length).length;
  const servers = services.flatMap((service) => service.servers);
  const columns = jobs ? [...SERVICE_COLUMNS, JOBS_COLUMN] : SERVICE_COLUMNS;
  const textOf = (service) => [service.policy, ...service.names, ...service.models, ...service.servers.map(({ endpoint }) => endpoint), ...service.findings.map(({ text }) => text)].join(" ");
  const { matches, field } = filterServices(sorted, textOf, draw);
  return [
    h("section", { class: "panel figures", id: "fleet" },
      figure("services", count(services.length)),
      serversFigure([...servers, ...unidentified]),
      figure("with problems", count(troubled), "", sorted[0].findings.toSorted((a, b) => a.rank - b.rank)[0]?.tone),
      figure("in flight", count(inFlight(servers)), jobs?.queues.some((queue) => queue.running) ? "with jobs" : ""),
      figure("waiting", count(sum(services.map(({ queue }) => queue.waiting))))),
    panel("services", "Services", field, tableOf(columns, matches, "services", (service) => service.policy),
      h("p", { class: "caption" }, `Requests that ended ${period(services[0])}, without jobs. The latency includes the wait in the gateway.`)),
  ];
}

function scopeLine({ services }) {
  const tenant = services[0]?.tenant;
  return known(tenant) ? h("p", { class: "scope soft" }, `Only the requests and jobs of ${tenant} are counted. The servers' load needs a key with admin.`) : null;
}

function gatewayProblems({ unidentified, jobs }) {
  const unknown = unidentified.map((server) => `${server.endpoint} has never answered, so its model is unknown: ${server.probe_error}`);
  return notes([...unknown, ...jobProblems(jobs)], "bad");
}

const TENANT_COLUMNS = [
  ["tenant", "", (row) => row.tenant],
  ["input tokens", "n", (row) => count(row.input)],
  ["output tokens", "n", (row) => count(row.output)],
  ["responses without a count", "n", (row) => count(row.unmetered)],
];

function gatewayPanels({ services, jobs, tenants, unrouted_requests: unrouted }) {
  return [
    ...jobPanels(jobs, services),
    requestsPanel("Requests that reached no service", FAILED_REQUEST_COLUMNS, unrouted, "unrouted"),
    tenants.length ? panel("tenants", "Usage by tenant, since this gateway started", tableOf(TENANT_COLUMNS, tenants, "tenants", (row) => row.tenant)) : null,
  ];
}
