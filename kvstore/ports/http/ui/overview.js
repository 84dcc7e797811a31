// The page "Overview": health, load, nodes, shards, links and the findings of doctor.

import { get } from "./api.js";
import { h, patch } from "./dom.js";
import { count, milliseconds, plural, size } from "./format.js";
import { poll } from "./live.js";
import { badge, button, card, heading, muted, table } from "./parts.js";
import { SPAN_MS_MAX, plot } from "./plot.js";
import { shardMap, shardTable } from "./shard_map.js";

const EVERY_MS = 2000;
const HEALTH = { ok: ["good", "Healthy"], degraded: ["warning", "Degraded"], unavailable: ["bad", "Unavailable"] };
const TONES = {
  ok: "good",
  warning: "warning",
  FAILED: "bad",
  member: "good",
  degraded: "warning",
  down: "bad",
  dead: "bad",
};

/** The load at each answer. It outlives the page, so the plots are still there after a look at another. */
let points = [];

export function overview(page) {
  const [top, map, shards, links, checks] = [h("div.stack"), h("div"), h("div"), h("div"), h("div")];
  let latest;
  const allShards = h("details", { ontoggle: () => draw() }, h("summary", "All shards as a table"), shards);
  const allLinks = h("details", { ontoggle: () => draw() }, h("summary", "Round trips between all nodes"), links);
  const rest = h("div.stack", { hidden: true }, card("Shards", map, allShards), card("Doctor", checks, allLinks));
  const draw = () => {
    if (!latest) return;
    rest.hidden = false;
    const [failed, warnings, passed] = ["FAILED", "warning", "ok"].map((state) =>
      latest.findings.filter((each) => each.state === state),
    );
    const failures = h("div", failed.length > 0 && card("Failed checks", problems(failed)));
    const nodes = [card("Nodes", nodeTable(latest)), card("What takes the disks", diskTable(latest))];
    patch(top, health(latest, grouped(warnings).length), failures, plots(), ...nodes);
    patch(map, shardMap(latest, map.clientWidth));
    patch(shards, allShards.open && shardTable(latest));
    patch(links, allLinks.open && linkTable(latest));
    patch(
      checks,
      problems(warnings),
      h(
        "ul.checks",
        passed.map((each) => h("li", h("b", each.check), muted(each.found))),
      ),
    );
  };
  addEventListener("resize", draw, { signal: page.signal });
  poll(page, EVERY_MS, async (signal) => {
    latest = await get("v1/overview", {}, signal);
    const at = Date.now();
    points = [...points.filter((point) => at - point.at < SPAN_MS_MAX), { at, ...latest.load }];
    draw();
  });
  return [heading("Overview"), top, rest];
}

function health({ cluster, nodes, shards }, warningCount) {
  const [tone, word] = HEALTH[cluster.health];
  const leaderless = cluster.shards_without_leader.length;
  const keyCount = shards.slice(0, -1).reduce((sum, shard) => sum + shard.keys, 0);
  const down = nodes.flatMap((node) => node.cores ?? node).filter((node) => !node.up);
  const behind = (cluster.behind ?? []).filter((each) => !down.some((node) => node.id === each.node));
  const parts = [
    `${cluster.nodes - cluster.nodes_down.length} of ${plural(cluster.nodes, "node")} up`,
    leaderless
      ? `${leaderless} of ${plural(cluster.shards, "shard")} without a leader`
      : plural(cluster.shards, "shard"),
    `replication ${cluster.replication}`,
    !leaderless && plural(keyCount, "key"),
    ...behind.map(
      (each) => `${each.node} lacks ${size(each.bytes)}, and is ${each.gaining ? "" : "not "}catching up`,
    ),
  ];
  const warnings =
    warningCount > 0 &&
    button(
      plural(warningCount, "warning"),
      () => document.querySelector(".checks").parentNode.scrollIntoView(),
      "link",
    );
  return h(`p.health.${tone}`, h("strong", word), h("span", parts.filter(Boolean).join(" · ")), warnings);
}

/** A node that is down leaves many checks with the same finding. They share a row. */
const grouped = (findings) => [...Map.groupBy(findings, (each) => each.found).values()];

function problems(findings) {
  const item = (group) => {
    const [{ state, found, next }] = group;
    const checks = group.map((each, at) => [at > 0 && ", ", h("b", each.check)]);
    const [title, more] = group.length > 1 ? [`${group.length} checks`, [": ", checks]] : [checks, null];
    return h(
      "li",
      badge(TONES[state], state.toLowerCase()),
      h("span", title),
      h("div", found, more, h("p.muted", next)),
    );
  };
  return h("ul.findings", grouped(findings).map(item));
}

function plots() {
  return h(
    "div.halves",
    plot("Operations", points, count, [{ label: "a second", of: (point) => point.operations_per_s }]),
    plot("HTTP latency", points, milliseconds, [
      { label: "median", of: (point) => point.request_p50_ms },
      { label: "p99", of: (point) => point.request_p99_ms },
    ]),
  );
}

function nodeTable({ nodes, load }) {
  const rows = nodes.map((node) => {
    const own = load.nodes[node.id] ?? {};
    const cores = node.cores && muted(` ${node.cores.filter((each) => each.up).length}/${node.cores.length} cores`);
    return [
      [h("b", node.id), " ", muted(node.client, node.zone && ` · ${node.zone}`)],
      [badge(TONES[node.state] ?? "accent", node.state === "member" ? "up" : node.state), cores],
      node.replicas ? `${node.leaders} of ${node.replicas}` : "–",
      count(own.operations_per_s),
      milliseconds(own.request_p99_ms),
      milliseconds(own.sync_p99_ms),
      "processor_percent" in own ? `${own.processor_percent} %` : "–",
      size(own.memory_bytes),
      size(own.disk_free_bytes),
    ];
  });
  const columns = ["Node", "State", "#Leads", "#Ops/s", "#p99", "#Sync p99", "#CPU", "#Memory", "#Disk free"];
  return h("div.unbroken", table(columns, rows));
}

function diskTable({ disks = {} }) {
  const rows = Object.entries(disks).map(([node, own]) => [
    h("b", node),
    ...[own.live_bytes, own.history_bytes, own.log_bytes].map((bytes) => size(bytes)),
  ]);
  return table(["Node", "#Live data", "#History", "#Log"], rows, "No node reports its disk.");
}

function linkTable({ links }) {
  const rows = Object.entries(links).map(([node, row]) => [node, new Map(Object.entries(row))]);
  const peers = [...new Set(rows.flatMap(([node, row]) => [node, ...row.keys()]))].sort();
  const cell = (ms) => (ms === null ? badge("bad", "no link") : milliseconds(ms));
  return table(
    ["From", ...peers.map((peer) => `#${peer}`)],
    rows.map(([node, row]) => [h("b", node), ...peers.map((peer) => cell(row.get(peer)))]),
    "No node reports a link.",
  );
}
