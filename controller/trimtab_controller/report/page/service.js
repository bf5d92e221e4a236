// One service's page: its notes, figures, charts, servers and recent changes.

function instances(service) {
  // Faulty servers come first. The rest go by name, because their weights change with every refresh.
  const problems = new Map(service.instances.map((row) => [row, instanceProblem(row, service.instances, service)]));
  const sorted = service.instances.toSorted((a, b) => !problems.get(a) - !problems.get(b) || byName(a.instance, b.instance));
  const rows = showAll ? sorted : sorted.slice(0, MAX_ROWS), left = sorted.length - rows.length;
  const hasCache = service.instances.some((row) => known(row.cache_hit_rate));
  const objectives = latencyObjectives(service), showsMean = !objectives.some((objective) => objective.statistic === "mean");
  const body = rows.map((row) => {
    const word = problems.get(row);
    const measured = objectives.map(({ name, target }) => (row.slo[name] > target ? h("b", { class: "bad", title: `above the target of ${seconds(target)}` }, seconds(row.slo[name])) : seconds(row.slo[name])));
    return [row.instance, h("span", { class: word ? tone(word) : row.state ? "good" : "soft" }, word || row.state || "discovered"), percent(row.weight), ...(service.prefix_aware ? [percent(row.share)] : []), ...measured, ...(showsMean ? [seconds(row.latency)] : []),
      count(row.signals.inFlight), count(row.signals.rate), ...(hasCache ? [percent(row.cache_hit_rate)] : []), shortenErrors(row.why, service.dependencies)];
  });
  const heads = [["server"], ["state"], ["weight", "n"], ...(service.prefix_aware ? [["share of requests", "n"]] : []), ...objectives.map((objective) => [objective.label, "n"]), ...(showsMean ? [["mean latency", "n"]] : []),
    ["in flight", "n"], [`${workOf(service)}/s`, "n"], ...(hasCache ? [["cache hits", "n"]] : []), ["reason for the weight", "long"]];
  const caption = `Routing is cache-aware, so the weight is not the share of the requests.${service.share_not_measured ? ` The share is not measured: ${service.share_not_measured}.` : ""}`;
  return h("section", { class: "panel" }, h("h2", {}, "Servers"), table(heads, body, "servers", rows.map((row) => row.instance)), service.prefix_aware ? h("p", { class: "caption" }, caption) : null,
    left > 0 ? h("button", { id: "all", click: () => { showAll = true; draw(); } }, `Show ${left} more`) : null);
}

// Say that the SLO is met only on current evidence, and always with the age of that evidence.
function verdict(service, now, hasProblems) {
  const scope = service.standing.text ? ` That ${service.standing.text}.` : "", measured = ago(service.data_at ?? service.at, now);
  const isBlind = service.dependencies.some((each) => each.system === "Prometheus" && each.is_down && each.seen_at > service.at);
  if (isBlind || service.is_unreachable || !isCurrent(service.at, now, service.interval)) return h("p", { id: "verdict" }, `The SLO was met ${measured}.${scope}`);
  return h("p", { id: "verdict", class: !hasProblems && "good" }, `${hasProblems ? "" : "No problems. "}The SLO is met.${scope} `, h("span", { class: "soft whole" }, `Measured ${measured}.`));
}

function detail(service, now, queues) {
  document.title = `${service.policy} – Trimtab`;
  const top = [h("a", { href: "#/", id: "back", class: "soft" }, "← all services"), h("h1", {}, service.policy, " ", service.mode === "observe" ? h("span", { class: "tag soft" }, "observe only") : null)];
  if (!service.instances) return [...top, noteList(controllerNotes(service)), h("p", {}, "Waiting for the first evaluation.")];
  if (service.mode === "observe") top.push(h("p", { class: "soft" }, "This policy only observes. The values show what it would do; ", h("code", {}, "mode: enforce"), " applies them."));
  const notes = [ageNote(service, now), ...controllerNotes(service), ...withoutRepeats(notesOf(service), service.dependencies)].filter(Boolean);
  if (service.published_at && service.at - service.published_at > 3 * service.interval) {
    notes.push({ is: "Stale weights:", tone: "wait", text: `The weights in Redis were published ${ago(service.published_at, now)}.` });
  }
  const moves = service.moves.map((move) => [clock(move.at), describeMove(move), move.why]);
  const ahead = service.schedules.map((opening) => [opening.name, clock(opening.opens_at), clock(opening.closes_at), String(opening.min_replicas)]);
  if (service.standing.is === "kept") top.push(verdict(service, now, notes.length > 0 || Boolean(queues.problem)));
  top.push(noteList(notes));
  const figures = h("section", { class: "panel figures" }, service.slo.objectives.map((objective) => objectiveFigure(objective, service)), loadFigures(service), capacityFigure(service), demandFigure(service));
  const hasServerFigures = service.instances.some((row) => row.state || !service.slo.objectives.some(isOldestWait));
  const isRedisDown = service.dependencies.some((each) => each.system === "Redis" && each.is_down);
  const queueFigures = queues.problem && isRedisDown ? { ...queues, problem: "Redis failed" } : queues;
  return [...top, figures, charts(service), ...service.gpu_pools.map(gpuPoolPanel),
    h("div", { class: "stack" }, queuesPanel(queueFigures, false), hasServerFigures ? instances(service) : null,
      h("section", { class: "panel" }, h("h2", {}, "Recent changes"), moves.length ? table([["time"], ["change"], ["reason", "long"]], moves, "changes", service.moves.map((move) => `${move.at}/${move.field}`)) : h("p", { class: "soft" }, "None since this process started.")),
      ahead.length ? h("section", { class: "panel" }, h("h2", {}, "Schedules in the next 24 hours"), table([["name"], ["starts"], ["ends"], ["min replicas", "n"]], ahead)) : null)];
}
