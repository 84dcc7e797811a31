// Nodes and shards as a picture, and the moves and splits that are under way.

import { h } from "./dom.js";
import { count, duration, plural, size } from "./format.js";
import { badge, muted, table } from "./parts.js";

/** A follower of a busy shard is always a few entries behind. */
const LAG_ENTRIES_MIN = 100;
const COLUMN_PX_MIN = 28;
const KINDS = {
  leader: "leader",
  follower: "follower",
  behind: "behind",
  learner: "moving in",
  lost: "down or damaged",
};

const nameOf = (shard) => (shard.start ? `${shard.id}` : "meta");

function lagOf(shard, replica) {
  if (replica.role === "leader" || replica.match === null || shard.applied === null) return 0;
  return Math.max(0, Number(BigInt(shard.applied) - BigInt(replica.match)));
}

function kindOf(shard, node) {
  const replica = shard.replicas.findLast((each) => each.node === node.id);
  if (!replica) return shard.moves.some((move) => move.to === node.id) ? "learner" : "none";
  if (!node.up || replica.role === "quarantined") return "lost";
  if (replica.role === "leader" || replica.role === "learner") return replica.role;
  return lagOf(shard, replica) >= LAG_ENTRIES_MIN ? "behind" : "follower";
}

/** The machine's node that has the shard. While it moves between two cores, that is the one with the vote. */
function holderOf(shard, machine) {
  const holders = (machine.cores ?? []).filter((core) => kindOf(shard, core) !== "none");
  return holders.find((core) => kindOf(shard, core) !== "learner") ?? holders[0] ?? machine;
}

/** One row for each machine and one column for each shard. `shardTable` has the same in words. */
export function shardMap({ cluster, nodes, shards }, widthPx) {
  const column = (shard) => {
    const isLeaderless = !shard.replicas.some((each) => each.role === "leader");
    const state = isLeaderless ? "leaderless" : cluster.splitting.includes(shard.id) ? "splitting" : "steady";
    const cell = (node, kind = kindOf(shard, node)) =>
      h(`i.cell.${kind}`, { title: `Shard ${nameOf(shard)} on ${node.id}: ${KINDS[kind] ?? "no replica"}` });
    return h(
      `div.column.${state}`,
      h("span", nameOf(shard)),
      nodes.map((node) => cell(holderOf(shard, node))),
    );
  };
  const names = () =>
    h(
      "div.column.names",
      h("span"),
      nodes.map((node) => h("span", { title: node.id }, node.id)),
    );
  // Every line of the picture begins with the names of the nodes.
  const lineCount = Math.ceil(shards.length / Math.max(4, Math.floor(widthPx / COLUMN_PX_MIN) - 2));
  const length = Math.ceil(shards.length / lineCount);
  const line = (_, number) => {
    const columns = Array.from({ length }, (_, at) => shards[number * length + at]);
    return h(
      "div.band",
      names(),
      columns.map((shard) => (shard ? column(shard) : h("div.column"))),
    );
  };
  return [
    h(
      "div.map",
      { role: "img", "aria-label": "The replicas of each shard, by node" },
      Array.from({ length: lineCount }, line),
    ),
    h(
      "p.legend",
      Object.entries(KINDS).map(([kind, text]) => h("span", h(`i.cell.${kind}`), text)),
      h("span", h("i.cell.splitting"), "splitting"),
    ),
    underWay(cluster, shards),
  ];
}

function underWay(cluster, shards) {
  const moves = shards.flatMap((shard) => shard.moves.map((move) => [shard, move]));
  const active = moves.filter(([, move]) => move.step !== "waiting");
  const rows = active.map(([shard, move]) => [
    `Shard ${nameOf(shard)}: ${move.from ?? "new replica"} → ${move.to}`,
    move.total_bytes ? h("progress", { value: move.copied_bytes, max: move.total_bytes }) : "",
    muted(
      move.step,
      move.total_bytes ? ` ${size(move.total_bytes)}` : "",
      move.left_ms ? `, ${duration(move.left_ms)} left` : "",
    ),
  ]);
  if (moves.length > active.length) rows.push([`${plural(moves.length - active.length, "move")} waiting`]);
  if (cluster.shards_wanted > cluster.shards || cluster.splitting.length) {
    const progress = h("progress", { value: cluster.shards, max: cluster.shards_wanted });
    rows.push([`Splitting: ${cluster.shards} of ${cluster.shards_wanted} shards`, progress, muted(cluster.waiting[0])]);
  }
  return h(
    "ul.under-way",
    rows.map((row) => h("li", row)),
  );
}

export function shardTable({ cluster, shards }) {
  const rows = shards.map((shard) => [
    [nameOf(shard), " ", cluster.splitting.includes(shard.id) && badge("accent", "splitting")],
    shard.replicas.find((each) => each.role === "leader")?.node ?? badge("bad", "none"),
    shard.replicas
      .map(({ node, role }) => (["leader", "follower"].includes(role) ? node : `${node} (${role})`))
      .join(", "),
    shard.term,
    count(shard.keys),
    count(Math.max(0, ...shard.replicas.map((replica) => lagOf(shard, replica)))),
  ]);
  return table(["Shard", "Leader", "Replicas", "#Term", "#Keys", "#Lag in entries"], rows);
}
