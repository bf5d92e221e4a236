// A service's charts.

function historyChart({ history }, options) {
  if (options.lines[0].values.some(known)) return chart({ at: history.at, ...options });
  const reason = history.at.length ? options.ifEmpty : "The chart starts within 10 s.";
  const head = h("div", { class: "head" }, h("h2", {}, options.title), h("span", { class: "now" }, options.now));
  return h("section", { class: "panel chart" }, head, h("p", { class: "caption" }, reason));
}

function latencyChart(service, title, field, ifEmpty, parts = []) {
  const value = seconds(service.traffic[field]);
  const isViolated = service.violated.includes(field);
  const now = isViolated ? h("b", { class: "bad" }, `${value}, above the target`) : value;
  const lines = [{ name: title, values: service.history[field], kind: isViolated ? "odd" : "main", label: parts.length ? "total" : "" }];
  lines.unshift(...parts); // the total is drawn on top
  return historyChart(service, { title, now, lines, ifEmpty, slo: service.slo?.[field], show: seconds });
}

function endToEndChart(service) {
  const parts = [
    { name: "wait in the gateway, p95", values: service.history.wait_seconds, kind: "waiting", label: "wait" },
    { name: "time on the server, p95", values: service.history.server_seconds, kind: "second", label: "server" },
  ];
  const hasRunJobs = service.job_attempts.sent || service.history.job_attempts_per_second.some(Boolean);
  const ifEmpty = hasRunJobs ? "Jobs are left out, because no client waits for them. There is no other request to show." : "No request has succeeded.";
  return latencyChart(service, "Latency, p95", "latency_seconds", ifEmpty, parts.filter((part) => part.values.some(known)));
}

function requestsChart(service) {
  const { requests_per_second: ended, refused_per_second: refused, failed_per_second: failed, job_attempts_per_second: attempts } = service.history;
  const lines = [{ name: "ended requests", values: ended, kind: "main", label: "all" }];
  if (attempts.some(Boolean)) lines.push({ name: "job attempts", values: attempts, kind: "second", label: "job attempts" });
  if (refused.some(Boolean)) lines.push({ name: "refused", values: refused, kind: "waiting", label: "refused" });
  if (failed.some(Boolean)) lines.push({ name: "failed", values: failed, kind: "odd", label: "failed" });
  return historyChart(service, { title: "Requests per second", now: rate(service.traffic.requests_per_second), lines, show: rate });
}

function tokenCharts(service) {
  const ifEmpty = "No engine has reported output tokens. vLLM and SGLang do so in their metrics.";
  const engineCount = sum(service.servers.map((server) => server.engines.length));
  const reporting = service.engines_reporting_tokens;
  const coverage = reporting && reporting < engineCount ? `, from ${reporting} of ${engineCount} engines` : "";
  const lines = [{ name: "output tokens", values: service.history.output_tokens_per_second, kind: "main" }];
  return [
    historyChart(service, { title: "Output tokens per second", now: rate(service.traffic.output_tokens_per_second) + coverage, lines, ifEmpty, show: rate }),
    latencyChart(service, "Time to first token, p95", "ttft_seconds", "No streaming request has been timed."),
    latencyChart(service, "Inter-token latency, mean", "itl_seconds", ifEmpty),
  ];
}

function charts(service) {
  const generatesTokens = isWhole(service) && service.llm && service.role !== "prefill";
  return h("div", { class: "charts" }, requestsChart(service), generatesTokens ? tokenCharts(service) : null, endToEndChart(service));
}
