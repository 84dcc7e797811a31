// The page "Activity": hot keys and slow requests, as far as the user may read their keys, and quotas.

import { get } from "./api.js";
import { field, fromText } from "./bytes.js";
import { h, patch } from "./dom.js";
import { count, duration, milliseconds, size } from "./format.js";
import { isLimited } from "./grants.js";
import { poll } from "./live.js";
import { address, badge, brief, card, heading, muted, name, pager, table, unfolding } from "./parts.js";
import { ETCD } from "./spaces.js";

const EVERY_MS = 5000;
const QUOTAS_MAX = 50;
/** From this share of a quota on, it is nearly full. */
const NEARLY = 0.9;

export function activity(page) {
  const content = h("div.stack");
  poll(page, EVERY_MS, async (signal) => {
    const [found, stored] = await Promise.all([
      get("v1/activity", {}, signal),
      !isLimited() && get("v1/quotas", {}, signal),
    ]);
    const missing = `Not included, because they did not answer: ${found.missing.join(", ")}.`;
    patch(
      content,
      h("div", found.missing.length > 0 && h("p.notice.warning", missing)),
      h("div", stored && card("Quotas", quotaTable(page, stored.quotas))),
      card("Hot keys", hotTable(found.hot_keys)),
      card("Slow requests", slowTable(found)),
      h("p.muted", "Rates are estimates from samples.", isLimited() && " You see only keys that you may read."),
    );
  });
  return [heading("Activity"), content];
}

/** Links to the key of a hot key or slow request, in its key space. */
function keyCell(row) {
  if (!("key" in row || "key_b64" in row)) return "";
  const key = field(row, "key");
  const link = (page, query) => h("a", { href: address(page, query) }, name(key, 60));
  if (row.space === "queue") return [muted("queue "), name(key, 60)];
  if (row.space === "etcd") return [muted("etcd "), link("key", { key: ETCD + key })];
  if (row.space !== "redis") return link("key", { key });
  return [muted(`Redis ${row.database} `), link("redisKey", { database: `${row.database}`, key })];
}

function hotTable(rows) {
  const cells = (row) => [keyCell(row), row.shard, count(row.reads_per_s), count(row.writes_per_s)];
  return table(["Key", "#Shard", "#Reads/s", "#Writes/s"], rows.map(cells), "No key is busy enough to be seen.");
}

function slowTable({ slow_requests: rows, slow_ms: threshold }) {
  const cells = (row) => [
    [muted(row.port, " "), brief(row.operation)],
    keyCell(row),
    brief(row.status),
    brief(row.user),
    row.node,
    milliseconds(row.duration_ms),
    `${duration(1000 * row.age_s)} ago`,
  ];
  const nothing = `No recent request took more than ${milliseconds(threshold)}.`;
  return table(["Request", "Key", "Status", "User", "Node", "#Took", "#When"], rows.map(cells), nothing);
}

function quotaTable(page, quotas) {
  const first = Number(page.query.start ?? 0);
  const use = (used, max, format) =>
    max === null
      ? format(used)
      : h("span.meter", h("progress", { value: used ?? 0, max: max || 1 }), `${format(used)} of ${format(max)}`);
  const cells = (quota) => [
    name(fromText(quota.name)),
    scopeOf(quota),
    stateOf(quota),
    use(quota.used_bytes, quota.max_bytes, size),
    use(quota.used_keys, quota.max_keys, count),
  ];
  const rows = quotas.slice(first, first + QUOTAS_MAX).map(cells);
  const nothing = ["No quotas. ", h("code", "kvctl quota set"), " makes one."];
  const next = first + QUOTAS_MAX < quotas.length && `${first + QUOTAS_MAX}`;
  return [table(["Name", "For", "State", "#Size", "#Keys"], rows, nothing), pager(page, next)];
}

function scopeOf({ prefix, etcd, redis, queue, queue_prefix: names }) {
  if (typeof names === "string") {
    const own = fromText(names);
    return [muted("queues "), h("a", { href: address("queues", { prefix: own }) }, own ? name(own, 60) : "all")];
  }
  if (typeof queue === "string") return [muted("queue "), unfolding(fromText(queue))];
  if (typeof redis === "number") return h("a", { href: address("redis", { database: `${redis}` }) }, `Redis ${redis}`);
  const [base, own] = typeof etcd === "string" ? [ETCD, fromText(etcd)] : ["", fromText(prefix)];
  const link = h("a", { href: address("keys", { prefix: base + own }) }, own ? name(own, 60) : "all keys");
  return [base && muted("etcd "), link];
}

function stateOf(quota) {
  const reaches = (share) =>
    ["bytes", "keys"].some((each) => quota[`used_${each}`] >= share * Number(quota[`max_${each}`] ?? Infinity));
  if (quota.used_bytes === null) return badge("quiet", "measuring");
  return reaches(1) ? badge("bad", "full") : reaches(NEARLY) ? badge("warning", "nearly full") : badge("good", "ok");
}
