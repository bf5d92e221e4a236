// Notes on what is wrong with a server, a service or the controller.

// Return an instance's problem as a short label, or an empty string if it is healthy.
function instanceProblem(row, rows, service) {
  if (row.state === "stale" && row.endpoint && !known(row.age)) return "no data";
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
  return status ? { kind: "scale-up", is: SCALE_UP[status.state][0], tone: SCALE_UP[status.state][1], text: `${status.reasons.join("; ")}.` } : null;
}
// List the notes to display: the SLO status, the scale-up status, slow instances, and the controller's notes that do not repeat the status.
const NOTE_IMPLIED_BY_STATUS = { unknown: "no data", asleep: "held" };
const NOTE_TITLES = {
  slow: "Slow server", instance: "Unhealthy server", down: "Server down", held: "Blocked", overloaded: "Overloaded",
  "no data": "No data", "not published": "Not published", "can wait": "Deferred", warning: "Warning",
};
function notesOf(service) {
  const rows = service.instances || [], others = (row) => median(rows.filter((other) => other !== row && known(other.latency)).map((other) => other.latency));
  const slow = rows.filter((row) => instanceProblem(row, rows, service) === "slow")
    .map((row) => ({ is: "slow", text: `${row.instance} has a mean latency of ${seconds(row.latency)}, against ${seconds(others(row))} on the others. Its weight is ${percent(row.weight)}.` }));
  const more = [...slow, ...(service.notes || []).filter((note) => note.is !== NOTE_IMPLIED_BY_STATUS[service.standing?.is])].map((note) => ({ ...note, kind: note.is, tone: tone(note.is), is: `${NOTE_TITLES[note.is] ?? note.is}:` }));
  return [standing(service), scaleUpNote(service), ...more.sort((a, b) => (b.tone === "bad") - (a.tone === "bad"))].filter(Boolean);
}
const tone = (word) => (["ejected", "down", "instance", "slow", "overloaded", "no data", "not published"].includes(word) ? "bad" : "wait");
const hasFault = (row, rows, service) => ["ejected", "down", "slow"].includes(instanceProblem(row, rows, service));
const noteList = (notes) => (notes.length ? h("ul", { class: "notes" }, notes.map((note) => h("li", { class: note.tone }, h("b", {}, note.is), ` ${note.text}`))) : null);

// List the problems that are not one service's own: failing dependencies, rejected policy files and a late controller.
function controllerNotes({ dependencies, rejected, tick_overrun: overrun }) {
  const failures = dependencies.map(({ system, is_down: isDown, since, error, next_step: nextStep }) => ({
    is: isDown ? `${system} is unavailable` : `Problem with ${system}`, tone: isDown ? "bad" : "wait", text: `since ${clock(since)}: ${sentence(error)} ${nextStep}` }));
  const rejections = rejected.map(({ error, has_last_good: hasLastGood }) => ({
    is: "Policy rejected:", tone: "bad", text: `${sentence(error)} ${hasLastGood ? "The last good version is in force." : "This policy is not in force."}` }));
  return [...failures, ...rejections, ...(overrun ? [{ is: "Too many policies:", tone: "wait", text: overrun }] : [])];
}
