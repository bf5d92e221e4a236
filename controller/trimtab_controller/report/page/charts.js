// The charts on a service's page.

const OBJECTIVE_TITLES = { ttft: "Time to first token", itl: "Inter-token latency", latency: "End-to-end latency" };
function oldestWaitChart(service, objective) {
  const lines = [
    { name: "upper bound", values: service.past.max_wait, kind: "second", label: "at most" },
    { name: "lower bound", values: service.past.slo_latency, kind: "main", label: "at least" },
  ];
  return chart({ title: "Wait of the oldest task", now: measuredValue(objective, service), at: service.past.at, lines, slo: objective.target, show: seconds });
}
function objectiveChart(service, objective, serverLines) {
  if (isOldestWait(objective)) return oldestWaitChart(service, objective);
  const fleet = { name: "service", values: service.past[`slo_${objective.name}`], kind: "main", label: "service" };
  const title = `${OBJECTIVE_TITLES[objective.name]}, ${objective.statistic}`;
  return chart({ title, now: measuredValue(objective, service), at: service.past.at,
    lines: [...serverLines, fleet], slo: objective.target, show: seconds });
}

function replicasChart(service) {
  const past = service.past, hasReplicas = past.replicas.some(known), hasBounds = past.min_replicas.some(known);
  if (!hasReplicas && !hasBounds && !past.ready_servers.some(known)) return null;
  const differs = (values) => values.some((value, place) => known(value) && value !== past.replicas[place]);
  const lines = [
    { name: "maxReplicas", values: past.max_replicas, kind: "bound", label: `max ${latest(past.max_replicas)}` },
    { name: "minReplicas", values: past.min_replicas, kind: "bound", label: `min ${latest(past.min_replicas)}` },
    differs(past.desired_replicas) ? { name: "desired by the autoscaler", values: past.desired_replicas, kind: "second", label: "desired" } : null,
    differs(past.ready_servers) ? { name: "ready servers", values: past.ready_servers, kind: hasReplicas ? "waiting" : "main", label: "ready" } : null,
    { name: "replicas", values: past.replicas, kind: "main", label: "replicas" },
  ].filter(Boolean);
  const caption = !hasBounds ? "No autoscaler is known, so there are no bounds." : past.replicas.includes(null) ? "In the gaps, Kubernetes did not respond." : "";
  return chart({ title: hasBounds ? "Replicas and bounds" : "Replicas", now: replicaCount(service), at: past.at, lines, band: [past.min_replicas, past.max_replicas], steps: true, show: count, caption });
}

function backlogChart({ past }) {
  if (!past.queued_jobs.some(Boolean)) return null;
  const lines = [{ name: "queued jobs", values: past.queued_jobs, kind: "main" }];
  return chart({ title: "Backlog of jobs", now: `${count(latest(past.queued_jobs))} queued`, at: past.at, lines, show: count });
}

function inFlightChart(service) {
  const past = service.past, hasLimit = past.limit.some(known), hasWaiting = past.waiting.some(known);
  if (!hasLimit && !hasWaiting && !past.in_flight.some(known)) return null;
  const admittedDiffers = past.admitted.some((value, place) => known(value) && value !== past.in_flight[place]);
  const lines = [
    past.waiting.some((value) => value > 0) ? { name: "waiting in the queue or at a gateway", values: past.waiting, kind: "waiting", label: "waiting" } : null,
    hasLimit && admittedDiffers && past.admitted.some((value) => value > 0) ? { name: "admitted by the queue or a gateway", values: past.admitted, kind: "usual", label: "admitted" } : null,
    { name: "concurrency limit", values: past.limit, kind: "second", label: "limit" },
    { name: "in flight", values: past.in_flight, kind: "main", label: "in flight" },
  ].filter(Boolean);
  const caption = hasLimit && admittedDiffers && known(service.admitted) ? `The limit covers only requests admitted by Trimtab's queue or admission control: ${service.admitted} now.` : "";
  return chart({ title: hasLimit ? "In flight and limit" : hasWaiting ? "In flight and waiting" : "In flight", at: past.at, lines, show: count, caption,
    now: service.waiting ? `${inFlight(service)}, ${service.waiting} waiting` : inFlight(service) });
}

function charts(service) {
  const past = service.past, at = past.at, rows = service.instances;
  const odd = new Set(rows.filter((row) => hasFault(row, rows, service)).map((row) => row.instance));
  const short = shorten(rows.map((row) => row.instance)), few = rows.length <= MAX_LABELS;
  const each = (field) => Object.entries(past.instances).map(([name, line]) => ({ name, values: line[field] ?? [], kind: odd.has(name) ? "odd" : "usual", label: odd.has(name) || (few && rows.some((row) => row.instance === name)) ? short(name) : "" }))
    .sort((a, b) => (a.kind === "odd") - (b.kind === "odd")).filter((line) => line.values.some(known));
  const found = latencyObjectives(service).map((objective) => objectiveChart(service, objective, each(`slo_${objective.name}`)));
  const latencies = each("latency"), weights = each("weight");
  if (!found.length && latencies.length) found.push(chart({ title: "End-to-end latency, mean", now: "no target", at, lines: latencies, show: seconds }));
  found.push(replicasChart(service));
  if (weights.length) found.push(chart({ title: service.written ? "Routing weights" : "Routing weights, if enforced", now: plural(rows.length, "server"), at, lines: weights, show: percent }));
  found.push(inFlightChart(service), backlogChart(service));
  if (past.rate.some((value) => value > 0)) found.push(chart({ title: service.backlog ? "Tasks per second" : "Requests per second", now: requestRate(service), at, show: count,
    lines: [{ name: workOf(service), values: past.rate, kind: "main", label: workOf(service) }, ...(past.errors.some((value) => value > 0) ? [{ name: "errors", values: past.errors, kind: "odd", label: "errors" }] : [])] }));
  if ([...past.refused, ...past.late].some((value) => value > 0)) found.push(chart({ title: "SLO violations at the gateway, per second", now: `${count(service.refused)} refused, ${count(service.late)} late`, at, show: count,
    lines: [{ name: "refused", values: past.refused, kind: "odd", label: "refused" }, { name: "late because of their wait", values: past.late, kind: "waiting", label: "late" }] }));
  if (past.cache_hit_rate.some(known)) found.push(chart({ title: "Prefix cache hit rate", now: percent(service.cache_hit_rate), at, show: percent,
    lines: [{ name: "prompt tokens found in a cache", values: past.cache_hit_rate, kind: "main", label: "service" }] }));
  return h("div", { class: "charts" }, found);
}
