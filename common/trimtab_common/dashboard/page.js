"use strict";
// The elements, formats, charts and tables of both dashboards. All text goes in as text, never as HTML.

const MAX_ROWS = 50, CHART_HEIGHT = 190, LEFT = 52, RIGHT = 84, TOP = 10, BOTTOM = 20, LABEL_HEIGHT = 12;
const main = document.getElementById("main"), age = document.getElementById("age");

// Replace a node's event listeners, which are given by the event's type.
function setListeners(node, listeners = {}) {
  for (const [type, listener] of Object.entries(node.listeners ?? {})) node.removeEventListener(type, listener);
  for (const [type, listener] of Object.entries(listeners)) node.addEventListener(type, listener);
  node.listeners = listeners;
}

function make(space, tag, attributes, children) {
  const node = space ? document.createElementNS(space, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes || {})) {
    if (typeof value === "function") setListeners(node, { ...node.listeners, [name]: value });
    else if (value !== null && value !== undefined && value !== false) node.setAttribute(name, value);
  }
  node.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== ""));
  return node;
}
const h = (tag, attributes, ...children) => make(null, tag, attributes, children);
const s = (tag, attributes, ...children) => make("http://www.w3.org/2000/svg", tag, attributes, children);

const known = (value) => value !== null && value !== undefined;
const clock = (at) => new Date(at * 1000).toLocaleTimeString([], { hour12: false });
const percent = (share) => (known(share) ? `${(share * 100).toFixed(share < 0.0995 && share > 0 ? 1 : 0)} %` : "–");
function seconds(value) {
  if (!known(value)) return "–";
  if (value < 1) return `${Number((value * 1000).toFixed(value < 0.01 ? 1 : 0))} ms`;
  return `${value < 10 ? value.toFixed(2) : Math.round(value)} s`;
}
const latest = (values) => values.slice(-5).findLast(known) ?? null;

function path(at, values, x, y, steps) {
  let text = "", drawing = false;
  values.forEach((value, place) => {
    if (!known(value)) { drawing = false; return; }
    const left = x(at[place]).toFixed(1), top = y(value).toFixed(1);
    text += !drawing ? `M${left} ${top}h0.5` : steps ? `H${left}V${top}` : `L${left} ${top}`; // h0.5 keeps a lone sample visible
    drawing = true;
  });
  return text;
}

// Return a chart's displayed width, so that its text is the same size on every screen. The gap of 12 matches page.css.
function chartWidth(chartCount) {
  const least = parseFloat(getComputedStyle(main).getPropertyValue("--chart-width"));
  const inside = main.clientWidth - 2 * parseFloat(getComputedStyle(main).paddingLeft), columns = Math.max(1, Math.min(chartCount, Math.floor((inside + 12) / (least + 12))));
  return Math.max(240, (inside + 12) / columns - 12 - 32);
}
// Return the area between two rows of values, in steps, leaving out the times at which either is unknown.
function bandPath(at, [low, high], x, y) {
  return at.slice(0, -1).map((instant, place) => (known(low[place]) && known(high[place])
    ? `M${x(instant).toFixed(1)} ${y(low[place]).toFixed(1)}H${x(at[place + 1]).toFixed(1)}V${y(high[place]).toFixed(1)}H${x(instant).toFixed(1)}Z` : "")).join("");
}
const LABEL_CLASSES = { odd: "odd", main: "of-main", waiting: "of-waiting" };
// lines: {name, values, kind, label}; kinds: usual, main, second, bound, waiting, odd. band: two rows of values.
// areas: {name, rows, colour}, each filled between its two rows.
function plot({ at, lines, slo, band, areas = [], show, steps }, width) {
  const all = [...lines.flatMap((line) => line.values), ...(band ? band.flat() : []), ...areas.flatMap((area) => area.rows[1]), slo].filter(known);
  const most = (Math.max(...all, 0) || 1) * 1.08, from = at[0], to = Math.max(at[at.length - 1], from + 1);
  const x = (instant) => LEFT + ((instant - from) / (to - from)) * (width - LEFT - RIGHT);
  const y = (value) => CHART_HEIGHT - BOTTOM - (value / most) * (CHART_HEIGHT - TOP - BOTTOM);
  const drawn = [s("line", { class: "axis", x1: LEFT, x2: width - RIGHT, y1: y(0), y2: y(0) }),
    s("text", { x: LEFT - 6, y: y(0), "text-anchor": "end" }, "0"), s("text", { x: LEFT - 6, y: y(most / 1.08) + 4, "text-anchor": "end" }, show(most / 1.08)),
    s("text", { x: LEFT, y: CHART_HEIGHT - 4 }, clock(from)), s("text", { x: width - RIGHT, y: CHART_HEIGHT - 4, "text-anchor": "end" }, clock(to))];
  if (band) drawn.push(s("path", { class: "band", d: bandPath(at, band, x, y) }));
  drawn.push(...areas.map(({ name, rows, colour }) => s("g", { color: colour }, s("path", { class: "area", d: bandPath(at, rows, x, y) }, s("title", {}, name)))));
  if (known(slo)) drawn.push(s("line", { class: "slo", x1: LEFT, x2: width - RIGHT, y1: y(slo), y2: y(slo) }));
  const labels = known(slo) ? [{ text: "target", kind: "slo", at: y(slo) }] : [];
  for (const line of lines) {
    drawn.push(s("path", { class: line.kind, d: path(at, line.values, x, y, steps) }, s("title", {}, line.name)));
    const end = latest(line.values);
    if (line.label && known(end)) labels.push({ text: line.label, kind: LABEL_CLASSES[line.kind], at: y(end) });
  }
  // Push overlapping labels down, then push back up those that have left the chart.
  labels.sort((a, b) => a.at - b.at).forEach((label, place) => { label.at = Math.max(label.at, place ? labels[place - 1].at + LABEL_HEIGHT : 0); });
  labels.reverse().forEach((label, place) => { label.at = Math.min(label.at, place ? labels[place - 1].at - LABEL_HEIGHT : y(0)); });
  drawn.push(labels.map((label) => s("text", { class: label.kind, x: width - RIGHT + 6, y: label.at + 4 }, label.text)));
  return drawn.flat();
}
// Return a chart's panel. Its width depends on its neighbours, so `plotCharts` draws it later, from the options of `plot`.
function chart({ title, now, caption, ...plotOptions }) {
  const svg = Object.assign(s("svg", { viewBox: `0 0 0 ${CHART_HEIGHT}`, role: "img", "aria-label": title }), { plotOptions });
  return h("section", { class: "panel chart" }, h("div", { class: "head" }, h("h2", {}, title), h("span", { class: "now" }, [now].flat(2))),
    svg, caption ? h("p", { class: "caption" }, caption) : null);
}
// Draw each chart at its displayed width. In a grid of the class "charts", a few of them stretch to fill the row.
function plotCharts(content) {
  for (const svg of content.querySelectorAll(".chart > svg")) {
    const width = chartWidth(svg.closest(".charts")?.childElementCount ?? Infinity);
    svg.setAttribute("viewBox", `0 0 ${width} ${CHART_HEIGHT}`);
    svg.replaceChildren(...plot(svg.plotOptions, width));
  }
}

// keys: what identifies each row within the table, so that a refresh recognises a row that has moved.
function table(heads, rows, id, keys = []) {
  return h("div", { class: "scroll", id, tabindex: "0", role: "region", "aria-label": heads.map((head) => head[0]).join(", ") }, h("table", {},
    h("thead", {}, h("tr", {}, heads.map(([name, kind]) => h("th", { scope: "col", class: kind }, name)))),
    h("tbody", {}, rows.map((row, index) => h("tr", { id: known(keys[index]) && `${id}/${keys[index]}` }, row.map((value, place) => h("td", { class: heads[place][1], "data-head": heads[place][0] }, value)))))));
}

// The figures of `trimtab queue`, in its formats.
function duration(value) {
  if (value < 120) return `${Math.round(value)} s`;
  if (value < 7200) return `${Math.round(value / 60)} min`;
  return value < 172800 ? `${(value / 3600).toFixed(1)} h` : `${(value / 86400).toFixed(1)} days`;
}
function throughput({ throughput_per_second: perSecond, throughput_is_estimate: isEstimate }) {
  if (!known(perSecond)) return "unknown";
  const [period, unit] = perSecond >= 1 || !perSecond ? [1, "s"] : perSecond >= 1 / 60 ? [60, "min"] : [3600, "h"];
  const jobs = perSecond * period, digits = jobs >= 10 ? { maximumFractionDigits: 0 } : { maximumSignificantDigits: 2 };
  return `${isEstimate ? "about " : ""}${jobs.toLocaleString("en", digits)}/${unit}`;
}
// waitingJobs: by policy, the running jobs that this gateway holds until a slot is free.
function queuesPanel({ queues, problem, failures_command: failuresCommand = "trimtab queue --failed" }, namesPolicies, waitingJobs = {}) {
  if (!queues.length && !problem) return null;
  const whole = (value) => value.toLocaleString("en");
  const backlog = (queue) => {
    const parts = ["delayed", "deferred"].filter((kind) => queue[kind]).map((kind) => `${whole(queue[kind])} ${kind}`);
    return whole(queue.backlog) + (parts.length ? ` (${parts.join(", ")})` : "");
  };
  const running = (queue) => {
    const waiting = Math.min(waitingJobs[queue.policy] ?? 0, queue.running);
    return whole(queue.running) + (waiting ? ` (${whole(waiting)} waiting for a slot)` : "");
  };
  const name = (queue) => (namesPolicies ? queue.policy : queue.queue);
  const failed = (queue) => queue.jobs.failed ?? queue.dead_letters;
  const otherStates = ["succeeded", "cancelled", "expired"].filter((state) => queues.some((queue) => queue.jobs[state]));
  const rows = queues.map((queue) => [name(queue), backlog(queue), running(queue), throughput(queue),
    queue.paused || queue.outage ? h("span", { class: "wait" }, "paused") : known(queue.seconds_left) ? duration(queue.seconds_left) : "unknown",
    h("span", { class: failed(queue) > 0 && "bad" }, whole(failed(queue))), ...otherStates.map((state) => (known(queue.jobs[state]) ? whole(queue.jobs[state]) : "–"))]);
  const heads = [["queue"], ...["queued", "running", "throughput", "time left", "failed", ...otherStates].map((head) => [head, "n"])];
  const pauses = queues.flatMap((queue) => [queue.pause_reason && `${name(queue)} is paused: ${queue.pause_reason}`, queue.outage && `${name(queue)} has an outage: ${queue.outage}`]).filter(Boolean);
  const commands = new Set(queues.filter(failed).map((queue) => (queue.queue === "http_jobs" ? failuresCommand : "trimtab queue --dead-letters")));
  return h("section", { class: "panel" }, h("h2", {}, "Job queues"),
    pauses.length ? h("ul", { class: "notes" }, pauses.map((text) => h("li", {}, text))) : null,
    problem ? h("p", { class: "bad" }, `The queues cannot be read: ${problem}`) : table(heads, rows, "job-queues", queues.map((queue) => `${queue.policy}/${queue.queue}`)),
    [...commands].map((command) => h("p", { class: "caption" }, h("code", {}, command), " says why they failed.")));
}
