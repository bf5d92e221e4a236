// Reads /services and /services/NAMESPACE/NAME every few seconds and draws them. All text goes in as text, never as HTML.

const REFRESH_MS = 3000, MAX_LABELS = 6;
let answered = null, showAll = false;
let draw = () => {}; // shows the last answer again
let redrawAged = () => {}; // the same while no answer comes, with the ages that its figures have by now

// The age changes with every refresh, so it stands beside the status, which screen readers announce.
function showHeader(status, isOld, dataAge = "") {
  showStatus(status, isOld);
  document.getElementById("data-age").textContent = dataAge;
}

// Show the age of the newest metrics, which keeps growing while Prometheus is down although evaluations go on.
function showDataAge(data) {
  const services = (data.services ?? [data]).filter((service) => service.at);
  if (!services.length) { showHeader(data.services?.length === 0 ? "" : "waiting for the first evaluation", false); return; }
  age.title = `times are in ${Intl.DateTimeFormat().resolvedOptions().timeZone}`;
  const newest = (field) => Math.max(...services.map((service) => service[field] ?? 0));
  const staleAfter = 3 * Math.min(...services.map((service) => service.interval));
  if (data.now - newest("at") > staleAfter) {
    showHeader("Stale data:", true, `the last evaluation was ${ago(newest("at"), data.now)}`);
  } else if (services.some((service) => service.has_fresh_data)) {
    showHeader("live,", false, `data ${duration(Math.max(0, data.now - newest("data_at")))} old`);
  } else {
    if (newest("data_at")) showHeader("Stale data:", false, `the last metrics are from ${ago(newest("data_at"), data.now)}`);
    else showHeader("No metrics yet", false);
    age.classList.add("old"); // the page is not dimmed, because its notes are current
  }
}

// The rest of the page does not need Redis, so a failure here is only a note.
async function readQueues(policy) {
  try {
    const answer = await fetch(`queues/${policy}`, { signal: AbortSignal.timeout(2500) });
    return answer.status === 404 ? { queues: [] } : await answer.json();
  } catch (error) {
    return { queues: [], problem: error.name === "TimeoutError" ? "no answer in time" : error.message };
  }
}

const signpost = (text) => [h("p", {}, text), h("a", { href: "#/", id: "back", class: "soft" }, "← all services")];

// Read the list or one service, and return a function that builds its content, with the data behind it, if there is any.
async function readPlace(place) {
  const answer = await fetch(place ? `services/${place.split("/").map(encodeURIComponent).join("/")}` : "services", { signal: AbortSignal.timeout(5000) });
  if (answer.status === 404 && place) return { build: () => signpost(`There is no active policy ${place}. If its file was rejected, the list of services says why.`) };
  if (!answer.ok) throw new Error(`status ${answer.status}`);
  const data = await answer.json();
  if (data.replica) return { build: () => signpost(`The replica ${data.replica} manages ${place}.`) };
  const queues = place ? await readQueues(place) : null;
  return { data, build: () => (place ? detail(data, data.now, queues) : overview(data)) };
}

async function refresh() {
  const place = currentPlace();
  try {
    const { data, build } = await readPlace(place);
    if (place !== currentPlace()) return; // the user has navigated away
    answered = Date.now();
    draw = () => render(place, ...build());
    draw();
    const answeredAt = data?.now;
    redrawAged = () => {
      if (!data) return;
      data.is_unreachable = true;
      data.now = answeredAt + (Date.now() - answered) / 1000;
      draw();
    };
    if (data) showDataAge(data);
    else showHeader("", false);
  } catch (error) {
    redrawAged();
    showHeader(answered ? `Trimtab has been unreachable since ${clock(answered / 1000)}` : "Trimtab is unreachable", true);
  }
}

addEventListener("hashchange", () => { showAll = false; refresh(); });
setInterval(() => { if (!document.hidden) refresh(); }, REFRESH_MS);
document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
refresh();
