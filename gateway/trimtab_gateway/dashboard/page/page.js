// Reads `services` every few seconds, and draws the view that the address names.

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;

let answer = null;
let answeredAt = null;

// A single service needs no list.
function homeView(data) {
  const summary = data.services.length === 1 ? serviceView(data.services[0]) : serviceList(data);
  return [scopeLine(data), gatewayProblems(data), ...summary, ...gatewayPanels(data)];
}

function linkedView({ services, jobs }, name) {
  const back = h("p", { class: "back" }, h("a", { class: "link", id: "back", href: "#/" }, "← All services"));
  const isNamed = ({ names }) => names.some((each) => each.toLowerCase() === name.replace(/\/$/, "").toLowerCase());
  const service = services.find((each) => each.policy === name) ?? services.find(isNamed);
  if (!service) return [back, h("p", {}, `This gateway has no service ${name}.`)];
  return [back, scopeLine({ services }), notes(jobProblems(jobs), "bad"), ...serviceView(service), ...jobPanels(jobsOf(jobs, service.policy), services)];
}

function draw() {
  if (!answer) return;
  const queueOf = ({ policy }) => answer.jobs?.queues.find((queue) => queue.policy === policy);
  const data = { ...answer, services: answer.services.map((service) => ({ ...service, job_queue: queueOf(service) })) };
  const place = currentPlace();
  document.title = place ? `${place} – Trimtab gateway` : "Trimtab gateway";
  render(place, h("article", { class: "stack" }, place ? linkedView(data, place) : homeView(data)));
}

async function refresh() {
  try {
    // fetch refuses a relative URL if the page's address includes a password.
    const url = new URL("services", location.origin + location.pathname);
    const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.status === 401) return showStatus("The API key is no longer valid; reload the page to enter another", true);
    if (!response.ok) throw new Error(`status ${response.status}`);
    answer = await response.json();
  } catch {
    showStatus(answeredAt ? `The gateway has been unreachable since ${clock(answeredAt)}` : "The gateway is unreachable", true);
    return;
  }
  answeredAt = Date.now() / 1000;
  draw();
  showStatus("live", false);
}

// Each request waits for the one before it, so that they do not pile up on a busy gateway.
async function refreshRegularly() {
  try {
    if (!document.hidden || !answeredAt) await refresh();
  } finally {
    setTimeout(refreshRegularly, REFRESH_MS);
  }
}

addEventListener("hashchange", draw);
document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
refreshRegularly();
