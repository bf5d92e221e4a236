// Reads /services and /services/NAMESPACE/NAME every few seconds and draws them. All text goes in as text, never as HTML.

const REFRESH_MS = 3000, MAX_LABELS = 6;
let answered = null, showAll = false;

const count = (value) => (known(value) ? String(Math.round(value * 10) / 10) : "–");
function ago(from, to) {
  const past = Math.max(0, to - from);
  return past < 90 ? `${Math.round(past)} s ago` : past < 5400 ? `${Math.round(past / 60)} min ago` : `${Math.round(past / 3600)} h ago`;
}
// Return a function that strips the names' common prefix, to fit a chart's narrow margin.
function shorten(names) {
  const first = names[0] || "";
  let same = names.length > 1 ? first.length : 0;
  for (const name of names) while (!name.startsWith(first.slice(0, same))) same -= 1;
  same = Math.max(...["-", ".", ":"].map((mark) => first.lastIndexOf(mark, same - 1))) + 1;
  return (name) => { const end = name.slice(Math.min(same, name.length - 1)); return end.length > 14 ? `…${end.slice(-13)}` : end; };
}
const median = (values) => values.length ? values.slice().sort((a, b) => a - b)[values.length >> 1] : null;

const plural = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;

// The SLO's objectives come from the controller, with their targets, measured values and verdicts.
const latencyObjectives = (service) => service.slo.objectives.filter((objective) => objective.name !== "errors");
const formatterOf = (objective) => (objective.name === "errors" ? (ratio) => `${Number((ratio * 100).toFixed(2))} %` : seconds);
const targetText = (objective) => `${objective.is_default ? "default target" : "target"} ${formatterOf(objective)(objective.target)}`;
function measuredValue(objective, service) {
  if (known(objective.measured)) return h("span", { class: objective.violated ? "bad whole" : "whole" }, formatterOf(objective)(objective.measured));
  return h("span", { class: "soft whole" }, ["idle", "asleep"].includes(service.standing?.is) ? "no requests" : "unknown");
}

// Return an instance's problem as a short label, or an empty string if it is healthy.
function instanceProblem(row, rows, service) {
  if (row.state === "stale" && row.endpoint && !known(row.age)) return "no data yet";
  if (row.state && row.state !== "serving") return row.state;
  if (service.llm) return ""; // its latency reflects the length of its responses
  const others = median(rows.filter((other) => other !== row && known(other.latency)).map((other) => other.latency));
  return known(row.latency) && known(others) && row.latency > service.slo.latency && row.latency > 2 * others ? "slow" : "";
}
// Describe the service's SLO status, when it began, and the actions taken since.
const STANDING = {
  over: ["SLO violated", "bad"], unknown: ["SLO not measured", "bad"], unset: ["No SLO set:", "wait"], asleep: ["Scaled to zero", "soft"], idle: ["Idle", "soft"],
};
function standing(service) {
  const now = service.standing;
  if (!now || !STANDING[now.is]) return null;
  const moves = (service.moves || (service.move ? [service.move] : [])).filter((move) => move.at >= now.since && !move.field.startsWith("weight "));
  const fields = new Map();
  for (const move of moves) fields.set(move.field, { ...move, after: (fields.get(move.field) || move).after }); // the newest comes first
  const did = [...fields.values()].map(change).join(", "), would = service.mode === "observe" ? "Trimtab would have changed" : "Trimtab changed";
  const summary = now.is !== "over" ? "" : did ? ` ${would} ${did}.` : " The limit and replica bounds have not changed since.";
  const since = now.is === "unset" ? "" : `since ${clock(now.since)}: `;
  return { is: STANDING[now.is][0], tone: STANDING[now.is][1], text: `${since}${now.text}.${summary}` };
}
// While the SLO is violated, say that replicas are being added, or why they are not.
const SCALE_UP = { adding: ["Adding replicas:", "soft"], waiting: ["Waiting for replicas:", "wait"], held: ["Trimtab adds no replicas:", "wait"] };
function scaleUpNote({ scale_up: status }) {
  return status ? { is: SCALE_UP[status.state][0], tone: SCALE_UP[status.state][1], text: `${status.reasons.join("; ")}.` } : null;
}
// List the notes to display: the SLO status, the scale-up status, slow instances, and the controller's notes that do not repeat the status.
const NOTE_IMPLIED_BY_STATUS = { unknown: "no data", asleep: "held" };
const NOTE_TITLES = { slow: "Slow server", instance: "Unhealthy server", held: "Blocked", overloaded: "Overloaded", "no data": "No data", "can wait": "Deferred" };
function notesOf(service) {
  const rows = service.instances || [], others = (row) => median(rows.filter((other) => other !== row && known(other.latency)).map((other) => other.latency));
  const slow = rows.filter((row) => instanceProblem(row, rows, service) === "slow")
    .map((row) => ({ is: "slow", text: `${row.instance} has a mean latency of ${seconds(row.latency)}, against ${seconds(others(row))} on the others. Its weight is ${percent(row.weight)}.` }));
  const more = [...slow, ...(service.notes || []).filter((note) => note.is !== NOTE_IMPLIED_BY_STATUS[service.standing?.is])].map((note) => ({ ...note, tone: tone(note.is), is: `${NOTE_TITLES[note.is] ?? note.is}:` }));
  return [standing(service), scaleUpNote(service), ...more.sort((a, b) => (b.tone === "bad") - (a.tone === "bad"))].filter(Boolean);
}
const tone = (word) => (["ejected", "down", "instance", "slow", "overloaded", "no data"].includes(word) ? "bad" : "wait");
const inFlight = (service) => (known(service.in_flight) ? `${service.in_flight_is_partial ? "at least " : ""}${count(service.in_flight)}` : "unknown");
const requestRate = (service) => (known(service.rate) ? `${count(service.rate)}/s` : "unknown");
// List the rates of failed, refused and late requests. Errors within their target are not highlighted.
function failureRates(service) {
  const errorsViolate = service.slo.objectives.some((objective) => objective.name === "errors" && objective.violated);
  return [[service.errors, "errors", errorsViolate], [service.refused, "refused", true], [service.late, "late", true]].filter(([rate]) => rate >= 0.05)
    .flatMap(([rate, kind, isBad], place) => [place ? ", " : "", h("span", { class: isBad ? "bad whole" : "whole" }, `${count(rate)} ${kind}/s`)]);
}

// Draw the servers' weights or measured shares, as `field` says, in one bar.
function strip(rows, service, field) {
  let x = 0;
  const parts = rows.map((row) => {
    const wide = (row[field] || 0) * 400, from = x, odd = tone(instanceProblem(row, rows, service)) === "bad";
    x += wide;
    return s("rect", { x: from + 0.5, y: 0, width: Math.max(odd ? 3 : 0, wide - 1), height: 14, fill: odd ? "var(--bad)" : "var(--blue)", opacity: odd ? 1 : 0.55 },
      s("title", {}, `${row.instance}: ${percent(row[field])}`));
  });
  const summary = rows.slice(0, 5).map((row) => `${row.instance} ${percent(row[field])}`).join(", ");
  return s("svg", { class: "strip", viewBox: "0 0 400 14", preserveAspectRatio: "none", role: "img", "aria-label": `${field}s: ${summary}` }, parts);
}
// With cache-aware routing, the weights say little about where requests go.
function routingFigure(rows, service) {
  const [field, title, missing] = service.prefix_aware ? ["share", "traffic", "not measured"] : ["weight", "weights", "none"];
  return h("span", { class: "figure" }, h("span", { class: "label" }, known(service.count) ? `${title} of ${plural(service.count, "server")}` : title),
    rows.some((row) => known(row[field])) ? strip(rows, service, field) : h("span", { class: "soft" }, missing));
}

function replicaCount(service) {
  if (known(service.replicas)) return String(service.replicas);
  return known(service.ready_servers) ? `${service.ready_servers} ready` : "unknown";
}
const replicaBounds = (service) => (known(service.min_replicas) ? `min ${service.min_replicas}, max ${service.max_replicas}` : "");
// Render a labelled value, with an optional line of detail below it.
const figure = (label, value, detail) => h("span", { class: "figure" }, h("span", { class: "label" }, label), h("span", { class: "value" }, value), detail?.length ? h("span", { class: "label" }, detail) : null);
function objectiveFigure(objective, service) {
  return figure(objective.label, [measuredValue(objective, service), objective.violated ? [" ", h("span", { class: "tag bad" }, "violated")] : null].flat(), targetText(objective));
}
const loadFigures = (service) => [
  figure("requests", requestRate(service), failureRates(service)),
  figure("in flight", inFlight(service), known(service.limit) ? `limit ${service.limit}` : ""),
  figure("replicas", replicaCount(service), replicaBounds(service)),
];
function capacityFigure({ capacity }) {
  if (!capacity) return null;
  const rate = `${Number(capacity.rps.toPrecision(3))}/s`;
  return capacity.is_measured ? figure("capacity per replica", rate, "measured") : figure("capacity per replica", `at least ${rate}`, "lower bound: not yet seen near saturation");
}
function demandFigure({ demand }) {
  if (!demand) return null;
  const unit = demand.unit === "tokens/s" ? "output tokens plus weighted uncached input tokens; " : "";
  return h("div", { class: "demand" }, figure("demand", demand.summary, `${unit}rounded up, before bounds, schedules and the scale-down delay`));
}
function change(move) {
  const show = (value) => (!known(value) ? "none" : move.field.startsWith("weight ") ? percent(value) : String(value));
  return `${move.field} ${show(move.before)} → ${show(move.after)}`;
}

function overview(services, now) {
  document.title = "Trimtab";
  const worst = (service) => -notesOf(service).reduce((sum, note) => sum + (note.tone === "bad" ? 10 : note.tone === "wait"), service.standing?.is === "over" ? 100 : 0);
  services.sort((a, b) => worst(a) - worst(b) || a.policy.localeCompare(b.policy));
  return services.map((service) => {
    const rows = service.instances || [], notes = [notesOf(service)[0], scaleUpNote(service)].filter(Boolean), move = service.move;
    const objectives = service.slo.objectives.filter((objective) => objective.name !== "errors" || objective.violated || !objective.is_default);
    return h("a", { class: "panel service", href: `#/${service.policy}`, id: `to-${service.policy}` },
      h("span", { class: "title" }, service.policy, " ", service.mode === "observe" ? h("span", { class: "tag soft" }, "observe only") : null),
      h("span", { class: "objectives" }, latencyObjectives(service).length ? null : figure("latency target", h("span", { class: "soft" }, "not set")), objectives.map((objective) => objectiveFigure(objective, service))),
      routingFigure(rows, service),
      loadFigures(service),
      notes.length ? notes.map((note) => h("span", { class: `note ${note.tone}` }, h("b", {}, note.is), ` ${note.text}`))
        : move ? h("span", { class: "note soft" }, `${ago(move.at, now)}: ${change(move)}: ${move.why}`) : null);
  });
}

// Stack the GPUs that each model holds, below the pool's size. Colours repeat after six models.
const POOL_COLOURS = ["#2f6fde", "#e08a1e", "#26a079", "#b455c9", "#3fb4d6", "#8a8f36"];
const poolColour = (place) => POOL_COLOURS[place % POOL_COLOURS.length];
function gpuPoolChart({ past, shares, gpus, held_gpus: held }) {
  let below = past.at.map(() => 0);
  const areas = shares.map(({ policy }, place) => {
    const rows = [below, below.map((sum, tick) => sum + (past.held[policy][tick] ?? 0))];
    below = rows[1];
    return { name: policy, rows, colour: poolColour(place) };
  });
  const lines = [{ name: "size of the pool", values: past.gpus, kind: "bound", label: "pool" }, { name: "needed by all models", values: past.needed, kind: "waiting", label: "needed" }];
  return chart({ title: "GPUs held by each model", now: `${held} of ${gpus ?? "unknown"}`, at: past.at, lines, areas, steps: true, show: count });
}
function gpuPoolPanel(pool) {
  const heads = [["model"], ["priority", "n"], ["GPUs per replica", "n"], ["min", "n"], ["needs", "n"], ["wants", "n"], ["granted", "n"], ["GPUs held", "n"], ["reason", "long"]];
  const rows = pool.shares.map((share, place) => [
    h("a", { href: `#/${share.policy}` }, s("svg", { class: "swatch", viewBox: "0 0 1 1", "aria-hidden": "true" }, s("rect", { width: 1, height: 1, fill: poolColour(place) })), share.policy),
    ...["priority", "gpus_per_replica", "minimum", "needed", "wanted"].map((field) => count(share[field])),
    h("span", { class: share.granted < share.needed && "bad" }, count(share.granted)), count(share.held_gpus), share.reason]);
  return h("div", { class: "gpu-pool" }, gpuPoolChart(pool),
    h("section", { class: "panel" }, h("h2", { class: (pool.missing_gpus > 0 || known(pool.problem)) && "bad" }, pool.summary), table(heads, rows),
      h("p", { class: "caption" }, "In replicas: a model needs those for its load, and wants margins and reserves too. Its grant is its maxReplicas.")));
}

// List the policies that other controller replicas manage.
function elsewhere(replicas) {
  const policies = Object.keys(replicas).sort();
  return [...new Set(Object.values(replicas))].sort().map((replica) => {
    const its = policies.filter((policy) => replicas[policy] === replica), more = its.length - MAX_LABELS;
    return h("p", { class: "soft" }, `${replica} manages ${its.slice(0, MAX_LABELS).join(", ")}${more > 0 ? ` and ${more} more` : ""}.`);
  });
}

const OBJECTIVE_TITLES = { ttft: "Time to first token", itl: "Inter-token latency", latency: "End-to-end latency" };
function objectiveChart(service, objective, serverLines) {
  const fleet = { name: "service", values: service.past[`slo_${objective.name}`], kind: "main", label: "service" };
  return chart({ title: `${OBJECTIVE_TITLES[objective.name]}, ${objective.statistic}`, now: measuredValue(objective, service), at: service.past.at,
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
  const odd = new Set(rows.filter((row) => tone(instanceProblem(row, rows, service)) === "bad").map((row) => row.instance));
  const short = shorten(rows.map((row) => row.instance)), few = rows.length <= MAX_LABELS;
  const each = (field) => Object.entries(past.instances).map(([name, line]) => ({ name, values: line[field] ?? [], kind: odd.has(name) ? "odd" : "usual", label: odd.has(name) || (few && rows.some((row) => row.instance === name)) ? short(name) : "" }))
    .sort((a, b) => (a.kind === "odd") - (b.kind === "odd")).filter((line) => line.values.some(known));
  const found = latencyObjectives(service).map((objective) => objectiveChart(service, objective, each(`slo_${objective.name}`)));
  const latencies = each("latency"), weights = each("weight");
  if (!found.length && latencies.length) found.push(chart({ title: "End-to-end latency, mean", now: "no target", at, lines: latencies, show: seconds }));
  found.push(replicasChart(service));
  if (weights.length) found.push(chart({ title: service.written ? "Routing weights" : "Routing weights, if enforced", now: plural(rows.length, "server"), at, lines: weights, show: percent }));
  found.push(inFlightChart(service), backlogChart(service));
  if (past.rate.some((value) => value > 0)) found.push(chart({ title: "Requests per second", now: requestRate(service), at, show: count,
    lines: [{ name: "requests", values: past.rate, kind: "main", label: "requests" }, ...(past.errors.some((value) => value > 0) ? [{ name: "errors", values: past.errors, kind: "odd", label: "errors" }] : [])] }));
  if ([...past.refused, ...past.late].some((value) => value > 0)) found.push(chart({ title: "SLO violations at the gateway, per second", now: `${count(service.refused)} refused, ${count(service.late)} late`, at, show: count,
    lines: [{ name: "refused", values: past.refused, kind: "odd", label: "refused" }, { name: "late because of their wait", values: past.late, kind: "waiting", label: "late" }] }));
  if (past.cache_hit_rate.some(known)) found.push(chart({ title: "Prefix cache hit rate", now: percent(service.cache_hit_rate), at, show: percent,
    lines: [{ name: "prompt tokens found in a cache", values: past.cache_hit_rate, kind: "main", label: "service" }] }));
  return h("div", { class: "charts" }, found);
}

function instances(service) {
  const rows = showAll ? service.instances : service.instances.slice(0, MAX_ROWS), left = service.instances.length - rows.length;
  const hasCache = service.instances.some((row) => known(row.cache_hit_rate));
  const objectives = latencyObjectives(service), showsMean = !objectives.some((objective) => objective.statistic === "mean");
  const body = rows.map((row) => {
    const word = instanceProblem(row, service.instances, service);
    const measured = objectives.map(({ name, target }) => (row.slo[name] > target ? h("b", { class: "bad", title: `above the target of ${seconds(target)}` }, seconds(row.slo[name])) : seconds(row.slo[name])));
    return [row.instance, h("span", { class: word ? tone(word) : row.state ? "good" : "soft" }, word || row.state || "discovered"), percent(row.weight), ...(service.prefix_aware ? [percent(row.share)] : []), ...measured, ...(showsMean ? [seconds(row.latency)] : []),
      count(row.signals.inFlight), count(row.signals.rate), ...(hasCache ? [percent(row.cache_hit_rate)] : []), row.why];
  });
  const heads = [["server"], ["state"], ["weight", "n"], ...(service.prefix_aware ? [["share of requests", "n"]] : []), ...objectives.map((objective) => [objective.label, "n"]), ...(showsMean ? [["mean latency", "n"]] : []),
    ["in flight", "n"], ["requests/s", "n"], ...(hasCache ? [["cache hits", "n"]] : []), ["reason for the weight", "long"]];
  const caption = `Routing is cache-aware, so the weight is not the share of the requests.${service.share_not_measured ? ` The share is not measured: ${service.share_not_measured}.` : ""}`;
  return h("section", { class: "panel" }, h("h2", {}, "Servers"), table(heads, body), service.prefix_aware ? h("p", { class: "caption" }, caption) : null,
    left > 0 ? h("button", { id: "all", click: () => { showAll = true; refresh(); } }, `Show ${left} more`) : null);
}

function detail(service, now, queues) {
  document.title = `${service.policy} – Trimtab`;
  const top = [h("a", { href: "#/", id: "back", class: "soft" }, "← all services"), h("h1", {}, service.policy, " ", service.mode === "observe" ? h("span", { class: "tag soft" }, "observe only") : null)];
  if (!service.instances) return [...top, h("p", {}, "Waiting for the first evaluation.")];
  if (service.mode === "observe") top.push(h("p", { class: "soft" }, "This policy only observes. The values show what it would do; ", h("code", {}, "mode: enforce"), " applies them."));
  const notes = notesOf(service).map((note) => h("li", { class: note.tone }, h("b", {}, note.is), note.text));
  if (service.published_at && service.at - service.published_at > 3 * service.interval) {
    notes.push(h("li", { class: "wait" }, h("b", {}, "Stale weights:"), `The weights in Redis were published ${ago(service.published_at, now)}.`));
  }
  const moves = service.moves.map((move) => [clock(move.at), `${move.written ? "" : "not applied: "}${change(move)}`, move.why]);
  const ahead = service.schedules.map((opening) => [opening.name, clock(opening.opens_at), clock(opening.closes_at), String(opening.min_replicas)]);
  if (service.standing.is === "kept") top.push(h("p", { class: "good" }, notes.length ? "The SLO is met." : "No problems. The SLO is met."));
  if (notes.length) top.push(h("ul", { class: "notes" }, notes));
  const figures = h("section", { class: "panel figures" }, service.slo.objectives.map((objective) => objectiveFigure(objective, service)), loadFigures(service), capacityFigure(service), demandFigure(service));
  return [...top, figures, charts(service), ...service.gpu_pools.map(gpuPoolPanel),
    h("div", { class: "stack" }, queuesPanel(queues, false), service.instances.length ? instances(service) : null,
      h("section", { class: "panel" }, h("h2", {}, "Recent changes"), moves.length ? table([["time"], ["change"], ["reason", "long"]], moves) : h("p", { class: "soft" }, "None since this process started.")),
      ahead.length ? h("section", { class: "panel" }, h("h2", {}, "Schedules in the next 24 hours"), table([["name"], ["starts"], ["ends"], ["min replicas", "n"]], ahead)) : null)];
}

function showDataAge(data) {
  const ticks = data.services ? data.services.filter((service) => service.at) : [data];
  const newest = Math.max(...ticks.map((service) => service.at || 0)), staleAfter = 3 * Math.min(...ticks.map((service) => service.interval || 15));
  if (!newest || newest < 0) { showStatus("waiting for the first evaluation", false); return; }
  const old = data.now - newest;
  age.title = `times are in ${Intl.DateTimeFormat().resolvedOptions().timeZone}`;
  showStatus(old > staleAfter ? `Stale data: the last evaluation was ${ago(newest, data.now)}` : `data ${Math.round(Math.max(0, old))} s old`, old > staleAfter);
}

// The rest of the page does not need Redis, so a failure here is only a note.
async function readQueues(policy) {
  try {
    const answer = await fetch(`queues/${policy}`, { signal: AbortSignal.timeout(2500) });
    return answer.status === 404 ? { queues: [] } : await answer.json();
  } catch (error) {
    return { queues: [], problem: error.name === "TimeoutError" ? "no answer in time" : error.message };
  }
}

async function refresh() {
  const place = currentPlace();
  try {
    const answer = await fetch(place ? `services/${place}` : "services", { signal: AbortSignal.timeout(5000) });
    if (answer.status === 404 && place) { render(place, h("p", {}, `There is no active policy ${place}. `), h("a", { href: "#/", id: "back" }, "All services")); return; }
    if (!answer.ok) throw new Error(`status ${answer.status}`);
    const data = await answer.json();
    if (data.replica) { render(place, h("p", {}, `The replica ${data.replica} manages ${place}. `), h("a", { href: "#/", id: "back" }, "All services")); return; }
    const queues = place ? await readQueues(place) : null;
    if (place !== currentPlace()) return; // the user has navigated away
    answered = Date.now();
    render(place, ...(place ? detail(data, data.now, queues) : data.services.length ? [...overview(data.services, data.now), ...data.gpu_pools.map(gpuPoolPanel), ...elsewhere(data.elsewhere)] : [h("p", {}, "There are no active policies.")]));
    showDataAge(data);
  } catch (error) {
    showStatus(answered ? `Trimtab has been unreachable since ${clock(answered / 1000)}` : "Trimtab is unreachable", true);
  }
}

addEventListener("hashchange", () => { showAll = false; refresh(); });
setInterval(() => { if (!document.hidden) refresh(); }, REFRESH_MS);
document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
refresh();
