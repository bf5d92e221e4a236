// The list of services, the worst first.

// Choose a card's notes: the status, the gravest fault, and whether replicas are being added. The service's page has the rest.
function cardNotes(service, { rejected, dependencies, now }) {
  const own = service.own_dependencies.map((dependency) => dependencyNote(dependency, now));
  const all = withoutRepeats(notesOf(service), [...service.own_dependencies, ...dependencies]);
  const cause = all.find((note) => note.tone === "bad" && note.kind && note.kind !== "overloaded"); // an overload repeats the status
  const isRejected = rejected.some(({ policies }) => policies.includes(service.policy));
  const rejection = isRejected ? { is: "Policy rejected:", tone: "bad", text: "the last good version is in force." } : null;
  return [...new Set([...own, all[0], cause, all.find((note) => note.kind === "scale-up"), rejection, ageNote(service, now)])].filter(Boolean);
}
// Few levels, so that a card moves only when its service gets clearly better or worse.
function severity(service, notes) {
  if (service.ready_servers === 0 && notes.some((note) => note.kind === "down")) return 4;
  if (service.standing?.is === "over") return 3;
  return notes.some((note) => note.tone === "bad") ? 2 : Number(notes.some((note) => note.tone === "wait"));
}

function serviceCard(service, notes, now) {
  const move = service.move;
  const objectives = service.slo.objectives.filter((objective) => objective.name !== "errors" || objective.violated || !objective.is_default);
  return h("a", { class: "panel service", href: `#/${service.policy}`, id: `to-${service.policy}` },
    h("span", { class: "title" }, service.policy, " ", service.mode === "observe" ? h("span", { class: "tag soft" }, "observe only") : null),
    h("span", { class: "objectives" }, latencyObjectives(service).length ? null : figure("latency target", h("span", { class: "soft" }, "not set")), objectives.map((objective) => objectiveFigure(objective, service))),
    routingFigure(service.instances || [], service),
    loadFigures(service),
    notes.length ? notes.map((note) => h("span", { class: `note ${note.tone}` }, h("b", {}, note.is), ` ${note.text}`))
      : move ? h("span", { class: "note soft" }, `${ago(move.at, now)}: ${describeMove(move)}: ${move.why}`) : null);
}

function fleetSummary(cards) {
  const violated = cards.filter(({ service }) => service.standing?.is === "over");
  const faulty = cards.filter((card) => !violated.includes(card) && card.notes.some((note) => note.tone === "bad"));
  const counts = [plural(cards.length, "service"), violated.length && `${violated.length} with a violated SLO`, faulty.length && `${faulty.length} with other problems`];
  return h("p", { class: "summary soft" }, counts.filter(Boolean).join(", "));
}

// Return what the filter searches: a service's name, its states, and its servers. A note's advice would match too much.
function searchText({ service, notes }) {
  const titles = [...notes, ...notesOf(service)].map((note) => note.is);
  const states = [service.standing?.is === "kept" && "SLO met", service.mode === "observe" && "observe only"];
  const serverStates = (service.instances ?? []).map((row) => row.state);
  return [service.policy, ...titles, ...states, ...serverStates, ...(service.addresses ?? [])].filter(Boolean).join(" ");
}

function overview(data) {
  document.title = "Trimtab";
  const cards = data.services.map((service) => ({ service, notes: cardNotes(service, data) }));
  cards.sort((a, b) => severity(b.service, b.notes) - severity(a.service, a.notes) || byName(a.service.policy, b.service.policy));
  const hasPolicies = cards.length || Object.keys(data.elsewhere).length;
  const { matches, field } = filterServices(cards, searchText, draw);
  return [noteList(controllerNotes(data)), hasPolicies ? fleetSummary(cards) : h("p", {}, "There are no active policies."), field,
    ...matches.map(({ service, notes }) => serviceCard(service, notes, data.now)), ...data.gpu_pools.map(gpuPoolPanel), ...elsewhere(data.elsewhere)];
}

// List the policies that other controller replicas manage.
function elsewhere(replicas) {
  const policies = Object.keys(replicas).sort();
  return [...new Set(Object.values(replicas))].sort().map((replica) => {
    const its = policies.filter((policy) => replicas[policy] === replica), more = its.length - MAX_LABELS;
    return h("p", { class: "soft" }, `${replica} manages ${its.slice(0, MAX_LABELS).join(", ")}${more > 0 ? ` and ${more} more` : ""}.`);
  });
}
