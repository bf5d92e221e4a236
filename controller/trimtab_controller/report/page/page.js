"use strict";
// Reads /services and /services/NAMESPACE/NAME every few seconds and draws them. All text goes in as text, never as HTML.

const REFRESH_MS = 3000, MAX_ROWS = 50, MAX_LABELS = 6, CHART_HEIGHT = 190, LEFT = 52, RIGHT = 84, TOP = 10, BOTTOM = 20;
const main = document.getElementById("main"), age = document.getElementById("age");
let answered = null, showAll = false, shownAt = "";

function make(space, tag, attributes, children) {
  const node = space ? document.createElementNS(space, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes || {})) {
    if (typeof value === "function") node.addEventListener(name, value);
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
const count = (value) => (known(value) ? String(Math.round(value * 10) / 10) : "–");
function seconds(value) {
  if (!known(value)) return "–";
  if (value < 1) return `${Math.round(value * 1000)} ms`;
  return `${value < 10 ? value.toFixed(2) : Math.round(value)} s`;
}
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
const latest = (values) => values.slice(-5).findLast(known) ?? null;

// Return an instance's problem as a short label, or an empty string if it is healthy.
function instanceProblem(row, rows, service) {
  if (row.state === "stale" && row.endpoint && !known(row.age)) return "no data yet";
  if (row.state && row.state !== "serving") return row.state;
  if (service.llm) return ""; // its latency reflects the length of its responses
  const others = median(rows.filter((other) => other !== row && known(other.latency)).map((other) => other.latency));
  return known(row.latency) && known(others) && row.latency > service.slo.latency && row.latency > 2 * others ? "slow" : "";
}
// Describe the service's SLO status, when it began, and the actions taken since.
const STANDING = { over: ["SLO violated", "bad"], unknown: ["SLO not measured", "bad"], asleep: ["asleep", "soft"], idle: ["idle", "soft"] };
function standing(service) {
  const now = service.standing;
  if (!now || !STANDING[now.is]) return null;
  const moves = (service.moves || (service.move ? [service.move] : [])).filter((move) => move.at >= now.since && !move.field.startsWith("weight "));
  const fields = new Map();
  for (const move of moves) fields.set(move.field, { ...move, after: (fields.get(move.field) || move).after }); // the newest comes first
  const did = [...fields.values()].map(change).join(", "), would = service.mode === "observe" ? "Trimtab would have changed" : "Trimtab changed";
  const summary = now.is !== "over" ? "" : did ? ` ${would} ${did}.` : " No action has been taken since.";
  return { is: STANDING[now.is][0], tone: STANDING[now.is][1], text: `since ${clock(now.since)}: ${now.text}.${summary}` };
}
// List the notes to display: the SLO status, slow instances, and the controller's notes that do not repeat the status.
const NOTE_IMPLIED_BY_STATUS = { unknown: "no data", asleep: "held" };
function notesOf(service) {
  const rows = service.instances || [], others = (row) => median(rows.filter((other) => other !== row && known(other.latency)).map((other) => other.latency));
  const slow = rows.filter((row) => instanceProblem(row, rows, service) === "slow")
    .map((row) => ({ is: "slow", text: `${row.instance} has a latency of ${seconds(row.latency)}, the others of ${seconds(others(row))}. It gets ${percent(row.weight)} of new requests.` }));
  const more = [...slow, ...(service.notes || []).filter((note) => note.is !== NOTE_IMPLIED_BY_STATUS[service.standing?.is])].map((note) => ({ tone: tone(note.is), ...note }));
  return [standing(service), ...more.sort((a, b) => (b.tone === "bad") - (a.tone === "bad"))].filter(Boolean);
}
const tone = (word) => (["ejected", "instance", "slow", "overloaded", "no data"].includes(word) ? "bad" : "wait");
const ratio = (part, whole) => (known(whole) ? `${count(part)} of ${count(whole)}` : count(part));
function traffic(service) {
  if (!known(service.rate) && !service.refused) return "–";
  return [known(service.rate) ? `${count(service.rate)}/s` : "–", service.errors >= 0.05 ? h("span", { class: "bad" }, `, ${count(service.errors)} errors/s`) : null,
    service.refused >= 0.05 ? h("span", { class: "bad" }, `, ${count(service.refused)} refused/s`) : null,
    service.late >= 0.05 ? h("span", { class: "bad" }, `, ${count(service.late)} late/s`) : null];
}

function shares(rows, service) {
  let x = 0;
  const parts = rows.map((row) => {
    const wide = (row.weight || 0) * 400, from = x, odd = tone(instanceProblem(row, rows, service)) === "bad";
    x += wide;
    return s("rect", { x: from + 0.5, y: 0, width: Math.max(odd ? 3 : 0, wide - 1), height: 14, fill: odd ? "var(--bad)" : "var(--blue)", opacity: odd ? 1 : 0.55 },
      s("title", {}, `${row.instance}: ${percent(row.weight)}`));
  });
  const summary = rows.slice(0, 5).map((row) => `${row.instance} ${percent(row.weight)}`).join(", ");
  return s("svg", { class: "strip", viewBox: "0 0 400 14", preserveAspectRatio: "none", role: "img", "aria-label": `shares: ${summary}` }, parts);
}

function bounds(service) {
  if (!known(service.replicas)) return "–";
  const range = known(service.min_replicas) ? ` (${service.min_replicas} to ${service.max_replicas})` : "";
  return `${service.replicas}${range}`;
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
    const rows = service.instances || [], note = notesOf(service)[0], move = service.move;
    const slowest = rows.reduce((most, row) => Math.max(most, row.latency || 0), 0);
    const cell = (label, ...value) => h("span", {}, h("span", { class: "label" }, label), h("span", { class: "value" }, ...value));
    return h("a", { class: "panel service", href: `#/${service.policy}`, id: `to-${service.policy}` },
      h("span", { class: "title" }, service.policy, " ", service.mode === "observe" ? h("span", { class: "tag soft" }, "observe only") : null),
      cell("slowest instance", h("span", { class: slowest > service.slo.latency ? "bad whole" : "whole" }, slowest ? seconds(slowest) : "–"), " ", h("span", { class: "soft whole" }, `SLO ${seconds(service.slo.latency)}`)),
      h("span", {}, h("span", { class: "label" }, `weights of ${service.count ?? 0} instances`), shares(rows, service)),
      cell("requests", traffic(service)),
      cell(known(service.limit) ? "in flight / limit" : "in flight", ratio(service.in_flight, service.limit)),
      cell("replicas", bounds(service)),
      note ? h("span", { class: `note ${note.tone}` }, h("b", {}, note.is), ` ${note.text}`)
        : move ? h("span", { class: "note soft" }, `${ago(move.at, now)}: ${change(move)}: ${move.why}`) : null);
  });
}

// List the policies that other controller replicas manage.
function elsewhere(replicas) {
  const policies = Object.keys(replicas).sort();
  return [...new Set(Object.values(replicas))].sort().map((replica) => {
    const its = policies.filter((policy) => replicas[policy] === replica), more = its.length - MAX_LABELS;
    return h("p", { class: "soft" }, `${replica} manages ${its.slice(0, MAX_LABELS).join(", ")}${more > 0 ? ` and ${more} more` : ""}.`);
  });
}

function path(at, values, x, y) {
  let text = "", drawing = false;
  values.forEach((value, place) => {
    if (!known(value)) { drawing = false; return; }
    text += `${drawing ? "L" : "M"}${x(at[place]).toFixed(1)} ${y(value).toFixed(1)}`;
    drawing = true;
  });
  return text;
}

// Return a chart's displayed width, so that its text is the same size on every screen. 350 and 12 match page.css.
function chartWidth() {
  const inside = main.clientWidth - 2 * parseFloat(getComputedStyle(main).paddingLeft), columns = Math.max(1, Math.floor((inside + 12) / (350 + 12)));
  return Math.max(240, (inside + 12) / columns - 12 - 32);
}
// lines: {name, values, kind, label}; kinds: usual, main, second, odd. band: two rows of values.
function chart({ title, now, at, lines, slo, band, show }) {
  const width = chartWidth();
  const all = [...lines.flatMap((line) => line.values), ...(band ? band.flat() : []), slo].filter(known);
  const most = Math.max(...all, 0) * 1.08 || 1, from = at[0], to = Math.max(at[at.length - 1], from + 1);
  const x = (instant) => LEFT + ((instant - from) / (to - from)) * (width - LEFT - RIGHT);
  const y = (value) => CHART_HEIGHT - BOTTOM - (value / most) * (CHART_HEIGHT - TOP - BOTTOM);
  const drawn = [s("line", { class: "axis", x1: LEFT, x2: width - RIGHT, y1: y(0), y2: y(0) }),
    s("text", { x: LEFT - 6, y: y(0), "text-anchor": "end" }, "0"), s("text", { x: LEFT - 6, y: TOP + 8, "text-anchor": "end" }, show(most / 1.08)),
    s("text", { x: LEFT, y: CHART_HEIGHT - 4 }, clock(from)), s("text", { x: width - RIGHT, y: CHART_HEIGHT - 4, "text-anchor": "end" }, clock(to))];
  if (band) {
    const inside = at.map((_, place) => place).filter((place) => known(band[0][place]) && known(band[1][place]));
    const edge = (row, places) => places.map((place) => `${x(at[place]).toFixed(1)} ${y(row[place]).toFixed(1)}`);
    if (inside.length > 1) drawn.push(s("path", { class: "band", d: `M${[...edge(band[0], inside), ...edge(band[1], inside.slice().reverse())].join("L")}Z` }));
  }
  if (known(slo)) drawn.push(s("line", { class: "slo", x1: LEFT, x2: width - RIGHT, y1: y(slo), y2: y(slo) }));
  const labels = known(slo) ? [{ text: "SLO", kind: "slo", at: y(slo) }] : [];
  for (const line of lines) {
    drawn.push(s("path", { class: line.kind, d: path(at, line.values, x, y) }, s("title", {}, line.name)));
    const end = latest(line.values);
    if (line.label && known(end)) labels.push({ text: line.label, kind: line.kind === "odd" ? "odd" : "", at: y(end) });
  }
  // From the top down, each below the one before it; all of them move up when the last would leave the chart.
  labels.sort((a, b) => a.at - b.at).forEach((label, place) => { label.at = Math.max(label.at, place ? labels[place - 1].at + 12 : 0); });
  const over = labels.length ? Math.max(0, labels[labels.length - 1].at - y(0)) : 0;
  drawn.push(labels.map((label) => s("text", { class: label.kind, x: width - RIGHT + 6, y: label.at - over + 4 }, label.text)));
  return h("section", { class: "panel chart" }, h("div", { class: "head" }, h("h2", {}, title), h("span", { class: "now" }, [now].flat(2))),
    s("svg", { viewBox: `0 0 ${width} ${CHART_HEIGHT}`, role: "img", "aria-label": title }, drawn.flat()));
}

function charts(service) {
  const past = service.past, at = past.at, rows = service.instances;
  const odd = new Set(rows.filter((row) => tone(instanceProblem(row, rows, service)) === "bad").map((row) => row.instance));
  const short = shorten(rows.map((row) => row.instance)), few = rows.length <= MAX_LABELS;
  const each = (field) => Object.entries(past.instances).map(([name, line]) => ({ name, values: line[field], kind: odd.has(name) ? "odd" : "usual", label: odd.has(name) || (few && rows.some((row) => row.instance === name)) ? short(name) : "" }))
    .sort((a, b) => (a.kind === "odd") - (b.kind === "odd")).filter((line) => line.values.some(known));
  const found = [], latencies = each("latency"), weights = each("weight"), usual = median(rows.map((row) => row.latency).filter(known));
  if (latencies.length) found.push(chart({ title: "Latency", now: `median ${seconds(usual)}, SLO ${seconds(service.slo.latency)}`, at, lines: latencies, slo: service.slo.latency, show: seconds }));
  if (weights.length) found.push(chart({ title: service.written ? "Share of new requests" : "Share of new requests, if enforced", now: `${rows.length} instances`, at, lines: weights, show: percent }));
  if (past.replicas.some(known)) found.push(chart({ title: "Replicas and bounds", now: `${bounds(service)}${past.replicas.includes(null) ? "; gaps: Kubernetes did not answer" : ""}`, at, band: [past.min_replicas, past.max_replicas], show: count,
    lines: [{ name: "replicas", values: past.replicas, kind: "main", label: "running" }, { name: "desired by the HPA", values: past.desired_replicas, kind: "second" }] }));
  if (past.limit.some(known) || past.refused.some(known)) found.push(chart({ title: past.limit.some(known) ? "In flight and limit" : "In flight and waiting", now: `${ratio(service.in_flight, service.limit)}, ${count(service.waiting)} waiting`, at, show: count,
    lines: [...(past.waiting.some((value) => value > 0) ? [{ name: "waiting", values: past.waiting, kind: "waiting", label: "waiting" }] : []), { name: "limit", values: past.limit, kind: "second", label: "limit" }, { name: "in flight", values: past.in_flight, kind: "main", label: "in flight" }] }));
  if (past.rate.some((value) => value > 0)) found.push(chart({ title: "Requests per second", now: traffic(service), at, show: count,
    lines: [{ name: "requests", values: past.rate, kind: "main", label: "requests" }, ...(past.errors.some((value) => value > 0) ? [{ name: "errors", values: past.errors, kind: "odd", label: "errors" }] : [])] }));
  if ([...past.refused, ...past.late].some((value) => value > 0)) found.push(chart({ title: "SLO violations at the gateway, per second", now: `${count(service.refused)} refused, ${count(service.late)} late`, at, show: count,
    lines: [{ name: "refused", values: past.refused, kind: "odd", label: "refused" }, { name: "late because of their wait", values: past.late, kind: "waiting", label: "late" }] }));
  if (past.cache_hit_rate.some(known)) found.push(chart({ title: "Prefix cache hit rate", now: percent(service.cache_hit_rate), at, show: percent,
    lines: [{ name: "prompt tokens found in a cache", values: past.cache_hit_rate, kind: "main", label: "service" }] }));
  return h("div", { class: "charts" }, found);
}

function table(heads, rows) {
  return h("div", { class: "scroll", tabindex: "0", role: "region", "aria-label": heads.map((head) => head[0]).join(", ") }, h("table", {},
    h("thead", {}, h("tr", {}, heads.map(([name, kind]) => h("th", { scope: "col", class: kind }, name)))),
    h("tbody", {}, rows.map((row) => h("tr", {}, row.map((value, place) => h("td", { class: heads[place][1], "data-head": heads[place][0] }, value)))))));
}

function instances(service) {
  const rows = showAll ? service.instances : service.instances.slice(0, MAX_ROWS), left = service.instances.length - rows.length;
  const hasCache = service.instances.some((row) => known(row.cache_hit_rate));
  const body = rows.map((row) => {
    const word = instanceProblem(row, service.instances, service);
    return [row.instance, h("span", { class: word ? tone(word) : "good" }, word || row.state || "seen"), percent(row.weight), seconds(row.latency), count(row.signals.inFlight), count(row.signals.rate),
      ...(hasCache ? [percent(row.cache_hit_rate)] : []), row.why];
  });
  return h("section", { class: "panel" }, h("h2", {}, "Instances"),
    table([["instance"], ["state"], ["weight", "n"], ["latency", "n"], ["in flight", "n"], ["requests/s", "n"], ...(hasCache ? [["cache hits", "n"]] : []), ["reason", "long"]], body),
    left > 0 ? h("button", { id: "all", click: () => { showAll = true; refresh(); } }, `Show ${left} more`) : null);
}

function detail(service, now) {
  document.title = `${service.policy} – Trimtab`;
  const top = [h("a", { href: "#/", id: "back", class: "soft" }, "← all services"), h("h1", {}, service.policy, " ", service.mode === "observe" ? h("span", { class: "tag soft" }, "observe only") : null)];
  if (!service.instances) return [...top, h("p", {}, "Waiting for the first evaluation.")];
  if (service.mode === "observe") top.push(h("p", { class: "soft" }, "This policy only observes. The values show what it would do; ", h("code", {}, "mode: enforce"), " applies them."));
  const notes = notesOf(service).map((note) => h("li", { class: note.tone }, h("b", {}, note.is), note.text));
  if (service.published_at && service.at - service.published_at > 3 * service.interval) {
    notes.push(h("li", { class: "wait" }, h("b", {}, "old"), `The weights in Redis were published ${ago(service.published_at, now)}.`));
  }
  const moves = service.moves.map((move) => [clock(move.at), `${move.written ? "" : "would: "}${change(move)}`, move.why]);
  const ahead = service.schedules.map((opening) => [opening.name, clock(opening.opens_at), clock(opening.closes_at), String(opening.min_replicas)]);
  if (!notes.length) top.push(h("p", { class: "good" }, "No problems. The SLO is met."));
  else if (service.standing?.is === "kept") top.push(h("p", { class: "good" }, "The SLO is met."));
  if (notes.length) top.push(h("ul", { class: "notes" }, notes));
  return [...top, charts(service),
    h("div", { class: "stack" }, service.instances.length ? instances(service) : null,
      h("section", { class: "panel" }, h("h2", {}, "Recent changes"), moves.length ? table([["time"], ["change"], ["reason", "long"]], moves) : h("p", { class: "soft" }, "None since this process started.")),
      ahead.length ? h("section", { class: "panel" }, h("h2", {}, "Schedules in the next 24 hours"), table([["name"], ["opens"], ["closes"], ["min replicas", "n"]], ahead)) : null)];
}

function showDataAge(data) {
  const ticks = data.services ? data.services.filter((service) => service.at) : [data];
  const newest = Math.max(...ticks.map((service) => service.at || 0)), staleAfter = 3 * Math.min(...ticks.map((service) => service.interval || 15));
  if (!newest || newest < 0) { age.textContent = "waiting for the first evaluation"; return; }
  const old = data.now - newest;
  age.className = old > staleAfter ? "old" : "";
  age.title = `times are in ${Intl.DateTimeFormat().resolvedOptions().timeZone}`;
  age.textContent = old > staleAfter ? `Stale data: the last evaluation was ${ago(newest, data.now)}` : `data ${Math.round(Math.max(0, old))} s old`;
}

async function refresh() {
  const place = decodeURIComponent(location.hash.replace(/^#\/?/, ""));
  try {
    const answer = await fetch(place ? `services/${place}` : "services", { signal: AbortSignal.timeout(5000) });
    if (answer.status === 404 && place) { main.replaceChildren(h("p", {}, `There is no active policy ${place}. `), h("a", { href: "#/", id: "back" }, "All services")); return; }
    if (!answer.ok) throw new Error(`status ${answer.status}`);
    const data = await answer.json();
    if (data.replica) { main.replaceChildren(h("p", {}, `The replica ${data.replica} manages ${place}. `), h("a", { href: "#/", id: "back" }, "All services")); return; }
    if (place !== decodeURIComponent(location.hash.replace(/^#\/?/, ""))) return; // the user has navigated away
    answered = Date.now();
    const focused = document.activeElement && document.activeElement.id, scrolled = [...main.querySelectorAll(".scroll")].map((box) => box.scrollLeft);
    main.replaceChildren(...(place ? detail(data, data.now) : data.services.length ? [...overview(data.services, data.now), ...elsewhere(data.elsewhere)] : [h("p", {}, "There are no active policies.")]));
    if (shownAt === place) {
      [...main.querySelectorAll(".scroll")].forEach((box, number) => { box.scrollLeft = scrolled[number] || 0; });
      if (focused && focused !== "main") document.getElementById(focused)?.focus({ preventScroll: true });
    } else if (shownAt !== null) { scrollTo(0, 0); }
    shownAt = place;
    showDataAge(data);
  } catch (error) {
    age.className = "old";
    age.textContent = answered ? `Trimtab has been unreachable since ${clock(answered / 1000)}` : "Trimtab is unreachable";
  }
}

addEventListener("hashchange", () => { showAll = false; refresh(); });
setInterval(() => { if (!document.hidden) refresh(); }, REFRESH_MS);
document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
refresh();
