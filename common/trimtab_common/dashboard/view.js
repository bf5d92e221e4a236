// Shows a dashboard's content, and keeps the reader's focus, selection and scroll position across refreshes.

const LANDMARKS = "[id], h1, h2, p, li";
let shownPlace = null, listPosition = { top: 0, focusedId: "" };
history.scrollRestoration = "manual"; // the browser would scroll before the content has arrived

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
  age.textContent = text;
  age.classList.toggle("old", isOld);
  main.classList.toggle("old", isOld);
}

// Show the content of a place. Across refreshes, an element is recognised by its id: give one to each row and card.
function render(place, ...children) {
  const content = h("div", {}, ...children);
  if (place === shownPlace) update(content);
  else navigate(place, content);
}

// Open a service at its top, and the list where the reader left it.
function navigate(place, content) {
  if (shownPlace === "") listPosition = { top: scrollY, focusedId: document.activeElement?.id };
  shownPlace = place;
  main.replaceChildren(...content.childNodes);
  scrollTo(0, place ? 0 : listPosition.top);
  if (!place && listPosition.focusedId) document.getElementById(listPosition.focusedId)?.focus({ preventScroll: true });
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

function saveFocus() {
  const focused = document.activeElement;
  return () => { if (focused !== document.activeElement) focused?.focus({ preventScroll: true }); };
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
  const visible = [...main.querySelectorAll(LANDMARKS)].map((node) => ({ node, identity: identify(node), box: node.getBoundingClientRect() }))
    .filter(({ box }) => box.bottom > 0 && box.top < innerHeight);
  return () => {
    const kept = visible.filter(({ node, identity }) => node.isConnected && identify(node) === identity);
    const starting = kept.filter(({ box }) => box.top >= 0); // a container that starts above may have grown there
    const shifts = (starting.length ? starting : kept).map(({ node, box }) => node.getBoundingClientRect().top - box.top).sort((a, b) => a - b);
    const shift = shifts[shifts.length >> 1];
    if (shift) scrollBy(0, shift);
  };
}
