// Filters a list of services by what the reader types.

const MIN_SERVICES_TO_FILTER = 6; // fewer fit on a screen
let filterText = "";

// Return the services whose text contains every typed word, and the field to show above them. `redraw` runs after each edit.
function filterServices(services, textOf, redraw) {
  if (services.length < MIN_SERVICES_TO_FILTER && !filterText) return { matches: services, field: null };
  const words = filterText.toLowerCase().split(/\s+/).filter(Boolean);
  const hasEveryWord = (text) => words.every((word) => text.includes(word));
  const matches = words.length ? services.filter((service) => hasEveryWord(textOf(service).toLowerCase())) : services;
  const input = (event) => { filterText = event.target.value; redraw(); };
  const field = h("div", { class: "filter", role: "search" },
    h("input", { id: "service-filter", type: "search", value: filterText, placeholder: "Filter services", "aria-label": "Filter services", autocomplete: "off", spellcheck: "false", input }),
    h("span", { class: "soft", "aria-live": "polite" }, words.length ? `${matches.length} of ${services.length} shown` : ""));
  return { matches, field };
}
