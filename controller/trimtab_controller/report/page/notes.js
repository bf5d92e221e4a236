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
  const moves = service.changes_since_status, would = moves.some((move) => move.written) ? "Trimtab changed" : "Trimtab would have changed";
  const did = moves.map((move) => (move.before === move.after ? `${move.field} and back to ${move.after}` : change(move))).join(", ");
  const summary = now.is !== "over" ? "" : did ? ` ${would} ${did}.` : " The limit and replica bounds have not changed since.";
  const since = now.is === "unset" ? "" : `since ${clock(now.since)}: `;
  return { is: STANDING[now.is][0], tone: STANDING[now.is][1], text: `${since}${sentence(now.text)}${summary}` };
}
// While the SLO is violated, say that replicas are being added, or why they are not.
const SCALE_UP = { adding: ["Adding replicas:", "soft"], waiting: ["Waiting for replicas:", "wait"], held: ["Trimtab adds no replicas:", "wait"] };
function scaleUpNote({ scale_up: status }) {
  return status ? { kind: "scale-up", is: SCALE_UP[status.state][0], tone: SCALE_UP[status.state][1], text: `${status.reasons.join("; ")}.` } : null;
}
// List the notes to display: the SLO status, the scale-up status, slow instances, and the controller's notes that do not repeat the status.
const NOTE_IMPLIED_BY_STATUS = { unknown: "no data", asleep: "held" };
const NOTE_TITLES = {
  backlog: "Backlog unreadable", slow: "Slow server", instance: "Unhealthy server", down: "Server down", held: "Blocked", overloaded: "Overloaded",
  "no data": "No data", "not published": "Not published", "can wait": "Deferred", warning: "Warning",
};
function notesOf(service) {
  const rows = service.instances || [], others = (row) => median(rows.filter((other) => other !== row && known(other.latency)).map((other) => other.latency));
  const slow = rows.filter((row) => instanceProblem(row, rows, service) === "slow")
    .map((row) => ({ is: "slow", text: `${row.instance} has a mean latency of ${seconds(row.latency)}, against ${seconds(others(row))} on the others. Its weight is ${percent(row.weight)}.` }));
  const repeatsScaleUp = (note) => note.is === "held" && service.scale_up?.reasons.some((reason) => note.text.endsWith(reason));
  const more = [...slow, ...(service.notes || []).filter((note) => note.is !== NOTE_IMPLIED_BY_STATUS[service.standing?.is] && !repeatsScaleUp(note))].map((note) => ({ ...note, kind: note.is, tone: tone(note.is), is: `${NOTE_TITLES[note.is] ?? note.is}:` }));
  return [standing(service), scaleUpNote(service), ...more.sort((a, b) => (b.tone === "bad") - (a.tone === "bad"))].filter(Boolean);
}
const tone = (word) => (["ejected", "down", "instance", "slow", "overloaded", "no data", "not published", "backlog"].includes(word) ? "bad" : "wait");
const hasFault = (row, rows, service) => ["ejected", "down", "slow"].includes(instanceProblem(row, rows, service));
const noteList = (notes) => (notes.length ? h("ul", { class: "notes" }, notes.map((note) => h("li", { class: note.tone }, h("b", {}, note.is), ` ${note.text}`))) : null);

// An evaluation is evidence of the present only for a short while, whatever the policy's interval.
const CURRENT_SECONDS = 90;
const isCurrent = (at, now, interval = Infinity) => now - at <= Math.min(CURRENT_SECONDS, 3 * interval);
function ageNote({ at, interval }, now) {
  if (!at || isCurrent(at, now, interval)) return null;
  const isOverdue = now - at > 2 * interval;
  return { kind: "age", is: `Last evaluated ${ago(at, now)}:`, tone: isOverdue ? "wait" : "soft", text: `the figures and notes are from then. The interval is ${duration(interval)}.` };
}

function dependencyNote({ system, is_down: isDown, since, seen_at: seenAt, error, next_step: nextStep }, now) {
  const tone = isDown ? "bad" : "wait";
  if (isCurrent(seenAt, now)) return { is: isDown ? `${system} is unavailable` : `Problem with ${system}`, tone, text: `since ${clock(since)}: ${sentence(error)} ${nextStep}` };
  return { is: isDown ? `${system} was unavailable` : `Problem with ${system}`, tone, text: `at the last check, ${ago(seenAt, now)}: ${sentence(error)} ${nextStep}` };
}

// A dependency's note has its error and the consequences. Other texts only refer to it, and notes that add nothing go.
function shortenErrors(text, dependencies) {
  for (const { system, error, is_down: isDown } of dependencies) {
    const quoted = RegExp.escape(error.replace(/\.$/, "")); // a failed write's error opens its note, without the system's name
    text = text.replace(new RegExp(`(${RegExp.escape(system)}: |(?<=^([a-z]+: )?))${quoted}`, "g"), isDown ? `${system} failed` : `a problem with ${system}`);
  }
  return text;
}
function withoutRepeats(notes, dependencies) {
  const outages = dependencies.filter((dependency) => dependency.is_down);
  const isRepeat = (note) => ["held", "no data", "warning"].includes(note.kind) && shortenErrors(note.text, outages) !== note.text;
  return notes.filter((note) => !isRepeat(note)).map((note) => ({ ...note, text: shortenErrors(note.text, dependencies) }));
}

// List the problems that are not one service's own: failing dependencies, rejected policy files and a late controller.
function controllerNotes({ dependencies, rejected, tick_overrun: overrun, now }) {
  const failures = dependencies.map((dependency) => dependencyNote(dependency, now));
  const rejections = rejected.map(({ error, has_last_good: hasLastGood }) => ({
    is: "Policy rejected:", tone: "bad", text: `${sentence(error)} ${hasLastGood ? "The last good version is in force." : "This policy is not in force."}` }));
  return [...failures, ...rejections, ...(overrun ? [{ is: "Too many policies:", tone: "wait", text: overrun }] : [])];
}
