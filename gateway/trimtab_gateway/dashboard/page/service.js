// The view of one service.

const BYPASSED = "Envoy balances this service by itself, so its requests are missing from these figures";

function sloFigures({ slo }) {
  if (!slo) return [figure("SLO", MISSING, "none is enforced", "soft")];
  const targets = [["TTFT", slo.ttft_seconds], ["ITL", slo.itl_seconds], ["latency", slo.latency_seconds]].filter(([, target]) => known(target));
  return targets.length ? targets.map(([name, target]) => figure(`${name} target`, seconds(target))) : [figure("SLO", "not set", "", "soft")];
}

function bottleneckLine({ bottleneck, violated, servers, failures, hang }) {
  if (!bottleneck || hang) return null;
  const tone = { none: violated.length || failureTone(failures) === "bad" || !servers.every(isUp) ? "soft" : "good", unknown: "soft" }[bottleneck.kind] ?? "wait";
  return h("p", { class: `bottleneck ${tone}` }, bottleneck.text);
}

function modelsLine({ models, model_count: modelCount, llm }) {
  if (!modelCount) return llm ? "No model is known yet." : "";
  const more = modelCount > models.length ? ` and ${count(modelCount - models.length)} more` : "";
  return `${modelCount === 1 ? "Model" : "Models"}: ${models.join(", ")}${more}`;
}

function serviceTags({ role, prefix_aware: isPrefixAware, asleep, combining, bypassed }) {
  const tags = [role && `${role} role`, isPrefixAware && "cache-aware", combining && "combining", bypassed && "requests not counted", asleep && "scaled to zero"].filter(Boolean);
  return tags.flatMap((tag) => [" ", h("span", { class: "tag soft" }, tag)]);
}

function obstacleLines({ combining_obstacles: obstacles = [] }) {
  return obstacles.map((text) => h("p", { class: "obstacle soft" }, `${text[0].toUpperCase()}${text.slice(1)}.`));
}

function serviceView(service) {
  const { policy, requests } = service;
  const failedTitle = requests.failed.some((row) => row.job) ? "Failed requests and job attempts" : "Failed requests";
  return [
    h("h1", { id: "title" }, policy, serviceTags(service)),
    h("p", { class: "models soft" }, modelsLine(service), label(service.prefill_policy && `Prefill service: ${service.prefill_policy}`)),
    bottleneckLine(service),
    service.hang ? notes([service.hang.text], "bad") : null,
    notes([...service.problems, ...(service.bypassed ? [BYPASSED] : [])]),
    ...obstacleLines(service),
    h("section", { class: "panel figures", id: "figures" }, serversFigure(service.servers), sloFigures(service), requestFigures(service),
      service.swaps ? figure("model load time", seconds(service.swaps.load_seconds)) : null),
    jobFigures(service),
    charts(service),
    yieldingPanel(service),
    serversPanel(service),
    requestsPanel("Slowest requests", REQUEST_COLUMNS, requests.slowest, `slowest-${policy}`),
    requestsPanel(failedTitle, FAILED_REQUEST_COLUMNS, requests.failed, `failed-${policy}`),
  ];
}
