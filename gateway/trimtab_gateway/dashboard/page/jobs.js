// The panels of stored jobs. A job counts once, however many attempts it takes.

function backlogCharts({ at, queued }) {
  const used = Object.entries(queued).filter(([, values]) => values.some(Boolean));
  const drawn = used.map(([policy, values]) => chart({
    title: `Backlog of ${policy}`, now: `${count(values.at(-1))} queued`, at, show: rate, lines: [{ name: "queued jobs", values, kind: "main" }],
  }));
  return drawn.length ? h("div", { class: "charts" }, drawn) : null;
}

const dateAndTime = (at) => (known(at) ? `${new Date(at * 1000).toLocaleDateString([], { month: "short", day: "numeric" })} ${clock(at)}` : MISSING);
const FAILURE_ROWS = 10; // the data has as many for each service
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

// An attempt is left unanswered when its job is cancelled.
const jobFailures = (service) => ({ ...service.job_attempts.failures, unanswered: 0 });
const hasJobs = (queue) => Object.values(queue.jobs).some(Boolean);

function jobFigures(service) {
  const { job_queue: queue, job_attempts: { sent } } = service;
  const failures = jobFailures(service);
  const holds = [queue?.pause_reason && `paused: ${queue.pause_reason}`, queue?.outage && `held back: ${queue.outage}`].filter(Boolean);
  if (!sent && !holds.length && !(queue && hasJobs(queue))) return null;
  const byState = queue ? ["queued", "running", "succeeded", "failed"] : [];
  return h("section", { class: "panel figures", id: "job-figures" },
    holds.map((text) => h("p", { class: "hold wait" }, `Jobs are ${text}`)),
    byState.map((state) => figure(`jobs ${state}`, count(queue.jobs[state]), "", state === "failed" && queue.jobs.failed ? "bad" : "")),
    figure("job attempts", count(sent), period(service)),
    figure("failed attempts", count(failedCount(failures)), failureDetails(failures), failureTone(failures)));
}

function failuresPanel({ failures: latestOfEach, queues, failures_command: command }) {
  const failures = latestOfEach.slice(0, FAILURE_ROWS);
  if (!failures.length) return null;
  // The list can be a moment ahead of the counts.
  const total = Math.max(sum(queues.map((queue) => queue.jobs.failed)), failures.length);
  const rest = total > failures.length ? [" For the rest, use ", h("code", {}, command)] : null;
  return panel("job-failures", "Recent failures", tableOf(FAILURE_COLUMNS, failures, "job-failures", (job) => job.id && `${job.id}/${job.tenant}`),
    h("p", { class: "caption" }, `${count(failures.length)} of ${count(total)} failed jobs, the latest first.`, rest));
}

// Return the part of the jobs that belongs to one service. A batch may span several.
function jobsOf(jobs, policy) {
  if (!jobs) return null;
  return {
    ...jobs,
    queues: jobs.queues.filter((queue) => queue.policy === policy),
    failures: jobs.failures.filter((job) => job.service === policy),
    batches: jobs.batches.filter((batch) => batch.services.includes(policy)),
    history: { at: jobs.history.at, queued: { [policy]: jobs.history.queued[policy] ?? [] } },
  };
}

function jobProblems(jobs) {
  const fullReason = jobs?.storage?.full_reason;
  return [jobs?.problem && `Jobs cannot be stored or read: ${jobs.problem}`, fullReason && `New jobs are refused: ${fullReason}. Delete results or files.`].filter(Boolean);
}

function jobPanels(jobs, services) {
  if (!jobs) return [];
  const queues = jobs.queues.filter((queue) => jobs.queues.length === 1 || hasJobs(queue) || queue.pause_reason);
  return [ // a problem has its note at the top
    queuesPanel({ ...jobs, queues, problem: null }, true, Object.fromEntries(services.map(({ policy, queue }) => [policy, queue.waiting_jobs]))),
    backlogCharts(jobs.history),
    jobs.batches.length ? panel("batches", "Batches", tableOf(BATCH_COLUMNS, jobs.batches, "batches", (batch) => batch.id)) : null,
    failuresPanel(jobs),
  ];
}
