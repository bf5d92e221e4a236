// The formats and elements that all panels use. All text goes in as text, never as HTML.

const MISSING = "–";
const expandedTables = new Set();

const sum = (values) => values.reduce((total, value) => total + value, 0);
const count = (value) => (known(value) ? Math.round(value).toLocaleString("en") : MISSING);
const counted = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
const rate = (value) => (known(value) ? value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 }) : MISSING);

const label = (text) => (text ? h("span", { class: "label" }, text) : null);
const figure = (name, value, details, tone) => h("span", {}, label(name), h("span", { class: `value ${tone ?? ""}` }, value), [details].flat().map(label));

function bar(share) {
  if (!known(share)) return [MISSING];
  const fill = h("span", {});
  fill.style.width = `${share * 100}%`;
  return [h("span", { class: "bar", "aria-hidden": "true" }, fill), percent(share)];
}

const notes = (texts, tone) => (texts.length ? h("ul", { class: "notes" }, texts.map((text) => h("li", { class: tone }, text))) : null);
const panel = (id, title, ...children) => h("section", { class: "panel", id: `${id}-panel` }, h("h2", {}, title), ...children);

// A column is its heading, its class, and a function that renders an item's cell. keyOf identifies an item across refreshes.
const tableOf = (columns, items, id, keyOf) => table(columns, items.map((item) => columns.map(([, , cell]) => cell(item))), id, items.map(keyOf));

// Return a table of the first items, and a button that shows the rest.
function expandableTable(columns, items, id, keyOf, firstRows) {
  const shown = expandedTables.has(id) ? items : items.slice(0, firstRows);
  const hiddenCount = items.length - shown.length;
  const expand = () => { expandedTables.add(id); draw(); };
  return [tableOf(columns, shown, id, keyOf), hiddenCount ? h("button", { id: `more-${id}`, click: expand }, `Show ${hiddenCount} more`) : null];
}
