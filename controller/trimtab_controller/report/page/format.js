// Formats for numbers, times, names and changes.

// Round to one decimal, but never to a 0 that is not one.
function count(value) {
  if (!known(value)) return "–";
  return String(Number(value < 0.1 ? value.toPrecision(1) : value.toFixed(1)));
}
const byName = new Intl.Collator("en", { numeric: true }).compare;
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

const sentence = (text) => (/[.?!]$/.test(text) ? text : `${text}.`);
const plural = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;

function change(move) {
  const rounded = (value) => (typeof value === "number" && !Number.isInteger(value) ? Number(value.toPrecision(3)) : value);
  const share = percent(move.before) === percent(move.after) ? (value) => `${Number((value * 100).toPrecision(3))} %` : percent;
  const show = (value) => (!known(value) ? "none" : move.field.startsWith("weight ") ? share(value) : rounded(value));
  const hasDrifted = "current" in move && percent(move.current ?? 0) !== percent(move.after ?? 0);
  return `${move.field} ${show(move.before)} → ${show(move.after)}${hasDrifted ? `, now ${show(move.current)}` : ""}`;
}
const describeMove = (move) => `${move.written ? "" : "not applied: "}${change(move)}`;
