// A GPU pool's chart and table.

// Stack the GPUs that each model holds, below the pool's size. Colours repeat after six models.
const POOL_COLOURS = ["#2f6fde", "#e08a1e", "#26a079", "#b455c9", "#3fb4d6", "#8a8f36"];
const poolColour = (place) => POOL_COLOURS[place % POOL_COLOURS.length];
function gpuPoolChart({ past, shares, gpus, held_gpus: held }) {
  let below = past.at.map(() => 0);
  const areas = shares.map(({ policy }, place) => {
    const rows = [below, below.map((sum, tick) => sum + (past.held[policy][tick] ?? 0))];
    below = rows[1];
    return { name: policy, rows, colour: poolColour(place) };
  });
  const lines = [{ name: "size of the pool", values: past.gpus, kind: "bound", label: "pool" }, { name: "needed by all models", values: past.needed, kind: "waiting", label: "needed" }];
  return chart({ title: "GPUs held by each model", now: `${held} of ${gpus ?? "unknown"}`, at: past.at, lines, areas, steps: true, show: count });
}
function gpuPoolPanel(pool) {
  const heads = [["model"], ["priority", "n"], ["GPUs per replica", "n"], ["min", "n"], ["needs", "n"], ["wants", "n"], ["granted", "n"], ["GPUs held", "n"], ["reason", "long"]];
  const rows = pool.shares.map((share, place) => [
    h("a", { href: `#/${share.policy}` }, s("svg", { class: "swatch", viewBox: "0 0 1 1", "aria-hidden": "true" }, s("rect", { width: 1, height: 1, fill: poolColour(place) })), share.policy),
    ...["priority", "gpus_per_replica", "minimum", "needed", "wanted"].map((field) => count(share[field])),
    h("span", { class: share.granted < share.needed && "bad" }, count(share.granted)), count(share.held_gpus), share.reason]);
  return h("div", { class: "gpu-pool" }, gpuPoolChart(pool),
    h("section", { class: "panel" }, h("h2", { class: (pool.missing_gpus > 0 || known(pool.problem)) && "bad" }, pool.summary), table(heads, rows, `pool-${pool.pool}`, pool.shares.map((share) => share.policy)),
      h("p", { class: "caption" }, "In replicas: a model needs those for its load, and wants margins and reserves too. Its grant is its maxReplicas.")));
}
