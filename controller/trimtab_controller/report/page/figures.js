// A service's labelled figures, for its card in the list and for its own page.

// The SLO's objectives come from the controller, with their targets, measured values and verdicts.
const latencyObjectives = (service) => service.slo.objectives.filter((objective) => objective.name !== "errors");
const isOldestWait = (objective) => objective.statistic === "oldest wait"; // for workers without metrics
const formatterOf = (objective) => (objective.name === "errors" ? (ratio) => `${Number((ratio * 100).toFixed(2))} %` : seconds);
const targetText = (objective) => `${objective.is_default ? "default target" : "target"} ${formatterOf(objective)(objective.target)}`;
const workOf = (service) => (service.backlog ? "tasks" : "requests");
// Format a measured value, or the range in which the true one lies.
function measuredText(objective) {
  const format = formatterOf(objective), { measured, upper_bound: upperBound } = objective;
  if (!objective.is_lower_bound) return format(measured);
  if (!known(upperBound)) return `at least ${format(measured)}`;
  return measured ? `${format(measured)} to ${format(upperBound)}` : `at most ${format(upperBound)}`;
}
function measuredValue(objective, service) {
  if (known(objective.measured)) return h("span", { class: objective.violated ? "bad whole" : "whole" }, measuredText(objective));
  return h("span", { class: "soft whole" }, ["idle", "asleep"].includes(service.standing?.is) ? `no ${workOf(service)}` : "unknown");
}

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
  const named = rows.toSorted((a, b) => byName(a.instance, b.instance));
  const others = service.other_instances[field].map((value) => ({ instance: "another server", [field]: value }));
  let x = 0;
  const parts = [...named, ...others].map((row) => {
    const odd = hasFault(row, rows, service), from = x;
    const wide = Math.max((row[field] || 0) * 400, odd ? 6 : 0), gap = Math.min(1, wide / 4); // an ejected server stays visible
    x += wide;
    return s("rect", { x: from + gap / 2, y: 0, width: wide - gap, height: 14, fill: odd ? "var(--bad)" : "var(--blue)", opacity: odd ? 1 : 0.55 },
      s("title", {}, `${row.instance}: ${percent(row[field])}`));
  });
  const summary = rows.slice(0, 5).map((row) => `${row.instance} ${percent(row[field])}`).join(", ");
  return s("svg", { class: "strip", viewBox: `0 0 ${Math.max(400, x)} 14`, preserveAspectRatio: "none", role: "img", "aria-label": `${field}s: ${summary}` }, parts);
}
// With cache-aware routing, the weights say little about where requests go.
function routingFigure(rows, service) {
  if (service.backlog && !service.has_routing) return h("span", { class: "no-routing" }); // keeps the cards' columns aligned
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
const backlogFigure = ({ backlog }) => (known(backlog.waiting) ? figure("backlog", `${count(backlog.waiting)} waiting`, backlog.details) : figure("backlog", "unknown"));
const loadFigures = (service) => [
  service.backlog ? backlogFigure(service) : null,
  service.backlog && !known(service.rate) ? null : figure(workOf(service), requestRate(service), failureRates(service)),
  figure("in flight", inFlight(service), known(service.limit) ? `limit ${service.limit}` : ""),
  figure("replicas", replicaCount(service), replicaBounds(service)),
].filter(Boolean);
function capacityFigure({ capacity }) {
  if (!capacity) return null;
  const rate = `${Number(capacity.rps.toPrecision(3))}/s`;
  return capacity.is_measured ? figure("capacity per replica", rate, "measured") : figure("capacity per replica", `at least ${rate}`, "lower bound: not yet seen near saturation");
}
function demandFigure({ demand, has_fresh_data: isFresh }) {
  if (!demand) return null;
  const unit = demand.unit === "tokens/s" ? "output tokens plus weighted uncached input tokens; " : "";
  return h("div", { class: "demand" }, figure(isFresh ? "demand" : "demand, from earlier data", demand.summary, `${unit}rounded up, before bounds, schedules and the scale-down delay`));
}
