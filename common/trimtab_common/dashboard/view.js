// Shows a dashboard's content, and keeps the reader's focus, selection and scroll position across refreshes and reloads.

const LANDMARKS = "[id], h1, h2, p, li", NOTES = ".notes > li, .note", FOCUSABLE = 'a[href], button, input, [tabindex="0"]';
// A number that stands alone, with its unit of time. The digits of a name or an address do not match.
const QUANTITY = /(?<=^|[\s(])\d[\d,]*(\.\d+)?( (ms|s|min|h|days))?(?=$|[\s%)/]|[.,;:](\s|$))/g;
const FOCUS_MARGIN = 8; // room for the outline
const STORAGE_KEY = `trimtab-view:${location.pathname}`;
const header = document.querySelector("header"), statusText = header.querySelector("[role=status]");
let shownPlace = null, listPosition = { top: 0, focusedId: "" };
history.scrollRestoration = "manual"; // the browser would scroll before the content has arrived

// The browser scrolls a focused element to below the header, which is taller when its text wraps.
new ResizeObserver(() => { document.documentElement.style.scrollPaddingTop = `${header.offsetHeight + FOCUS_MARGIN}px`; }).observe(header);

let viewBeforeReload = loadView();
addEventListener("pagehide", storeView);

function isInView(node) {
  const { top, bottom } = node.getBoundingClientRect();
  return bottom > 0 && top < innerHeight;
}

function storeView() {
  if (shownPlace === null) return;
  const focused = document.activeElement;
  const focusedId = focused && isInView(focused) ? focused.id : ""; // otherwise, Tab would jump away from the view
  try {
    sessionStorage.setItem(STORAGE_KEY, JSON.stringify({ place: shownPlace, top: scrollY, focusedId, listPosition, filterText }));
  } catch {
    // The browser blocks storage, so a reload starts at the top.
  }
}

// After a reload or a return from another site, restore the filter and the list's position, and return the stored view.
function loadView() {
  if (performance.getEntriesByType("navigation")[0]?.type === "navigate") return null;
  try {
    const view = JSON.parse(sessionStorage.getItem(STORAGE_KEY));
    if (view) ({ listPosition, filterText } = view);
    return view;
  } catch {
    return null;
  }
}

// Return what the address names after "#/": a service, or "" for the list.
function currentPlace() {
  const place = location.hash.replace(/^#\/?/, "");
  try {
    return decodeURIComponent(place);
  } catch {
    return place; // a lone % is no escape
  }
}

// Show a text in the header. Old content is dimmed, so that nobody trusts it.
function showStatus(text, isOld) {
  if (statusText.textContent !== text) statusText.textContent = text; // a screen reader announces every write
  age.classList.toggle("old", isOld);
  main.classList.toggle("old", isOld);
}

// Show the content of a place. Across refreshes, an element is recognised by its id: give one to each row and card.
function render(place, ...children) {
  const content = h("div", {}, ...children);
  plotCharts(content);
  identifyNotes(content);
  if (place === shownPlace) update(content);
  else navigate(place, content);
}

// Give each note an id from its wording, so that it stays the same note while its figures change.
function identifyNotes(content) {
  const counts = new Map();
  for (const note of content.querySelectorAll(NOTES)) {
    const wording = `${note.parentElement.closest("[id]")?.id ?? ""}/${note.textContent.replace(QUANTITY, "0")}`;
    counts.set(wording, (counts.get(wording) ?? 0) + 1);
    note.id ||= `note-${counts.get(wording)}/${encodeURIComponent(wording.toWellFormed())}`;
  }
}

// Open a service at its top, the list where the reader left it, and a reloaded page as it was.
function navigate(place, content) {
  if (shownPlace === "") listPosition = { top: scrollY, focusedId: document.activeElement?.id };
  shownPlace = place;
  main.replaceChildren(...content.childNodes);
  const usualPosition = place ? { top: 0 } : listPosition;
  const { top, focusedId } = viewBeforeReload?.place === place ? viewBeforeReload : usualPosition;
  viewBeforeReload = null;
  scrollTo(0, top);
  if (focusedId) document.getElementById(focusedId)?.focus({ preventScroll: true });
}

// Change the page in place. A node that moves loses its focus, selection and scroll offset, so these are restored.
function update(content) {
  const restorers = [saveFocus(), saveSelection(), saveTableOffsets(), saveScrollPosition()];
  const sources = [...content.querySelectorAll("*")];
  // The Content-Security-Policy forbids setting a style attribute, and an input's value is the reader's.
  const beforeAttributeUpdated = (name) => name !== "style" && name !== "value";
  Idiomorph.morph(main, [...content.childNodes], { morphStyle: "innerHTML", restoreFocus: false, callbacks: { beforeAttributeUpdated } });
  main.querySelectorAll("*").forEach((node, index) => { // morphing copies only markup
    const source = sources[index];
    setListeners(node, source.listeners);
    if (node.style.cssText !== source.style.cssText) node.style.cssText = source.style.cssText;
  });
  for (const restore of restorers) restore();
}

// If the focused element is removed, as the last "Show more" is, the one before it takes over, so Tab goes on from there.
function saveFocus() {
  const focused = document.activeElement, focusable = [...document.querySelectorAll(FOCUSABLE)];
  const candidates = [...focusable.slice(0, Math.max(0, focusable.indexOf(focused))), focused];
  return () => { if (focused !== document.activeElement) candidates.findLast((node) => node?.isConnected)?.focus({ preventScroll: true }); };
}

function saveSelection() {
  const selection = getSelection(), { anchorNode, anchorOffset, focusNode, focusOffset, isCollapsed } = selection;
  const clamp = (node, offset) => Math.min(offset, node.length ?? node.childNodes.length);
  return () => {
    if (isCollapsed || !anchorNode.isConnected || !focusNode.isConnected) return;
    const isIntact = selection.anchorNode === anchorNode && selection.anchorOffset === anchorOffset && selection.focusNode === focusNode && selection.focusOffset === focusOffset;
    if (!isIntact) selection.setBaseAndExtent(anchorNode, clamp(anchorNode, anchorOffset), focusNode, clamp(focusNode, focusOffset));
  };
}

function saveTableOffsets() {
  const offsets = [...main.querySelectorAll(".scroll")].map((box) => [box, box.scrollLeft]);
  return () => { for (const [box, left] of offsets) if (box.scrollLeft !== left) box.scrollLeft = left; };
}

// Follow the median shift of what is in view, so that one row that moves away does not take the view with it.
function saveScrollPosition() {
  if (!scrollY) return () => {}; // at the top, new problems should come into view
  const identify = (node) => node.id || node.textContent;
  const visible = [...main.querySelectorAll(LANDMARKS)].filter(isInView)
    .map((node) => ({ node, identity: identify(node), box: node.getBoundingClientRect() }));
  return () => {
    const kept = visible.filter(({ node, identity }) => node.isConnected && identify(node) === identity);
    const starting = kept.filter(({ box }) => box.top >= 0); // a container that starts above may have grown there
    const typedIn = kept.filter(({ node }) => node.matches("input:focus")); // it stays put while its list changes
    const anchors = [typedIn, starting].find((group) => group.length) ?? kept;
    const shifts = anchors.map(({ node, box }) => node.getBoundingClientRect().top - box.top).sort((a, b) => a - b);
    const shift = shifts[shifts.length >> 1];
    if (shift) scrollBy(0, shift);
  };
}
