// The page "Activity": hot keys and slow requests, as far as the user may read their keys, and quotas.

import { get } from "./api.js";
import { field, fromText } from "./bytes.js";
import { command } from "./commands.js";
import { h, patch } from "./dom.js";
import { count, duration, milliseconds, size } from "./format.js";
import { isLimited } from "./grants.js";
import { unanswered, whyEmpty } from "./lists.js";
import { poll } from "./live.js";
import { address, badge, brief, card, empty, heading, muted, name, pager, table, unfolding } from "./parts.js";
import { ETCD } from "./spaces.js";
import { usage, usageLink } from "./usage.js";

const EVERY_MS = 5000;
const QUOTAS_MAX = 50;
/** The node reports this many hot keys and slow requests, and this much of a key in its stored form. */
const [ROWS_MAX, KEY_BYTES_MAX] = [50, 256];
/** From this share of a quota on, it is nearly full. */
const NEARLY = 0.9;

export function activity(page) {
  if (page.query.usage) return usage(page);
  const [top, quotas, content] = [h("div"), h("div"), h("div.stack")];
  poll(page, EVERY_MS, async (signal) => {
    const found = await get("v1/activity", {}, signal);
    patch(top, found.missing.length > 0 && unanswered(found.missing));
    patch(
      content,
      card("Hot keys", hotTable(found.hot_keys), limitOf(found.hot_keys, "busiest")),
      card("Slow requests", slowTable(found), limitOf(found.slow_requests, "newest")),
      h("p.muted", "Rates are estimates from samples.", isLimited() && " You see only keys that you may read."),
    );
  });
  // Quotas need a majority. The rest does not, and is most wanted when there is none.
  const report = (error) => {
    const reason = [503, 504].includes(error?.status) ? "no majority of the nodes answers" : error?.message;
    if (error) patch(quotas, card("Quotas", empty(`The quotas cannot be read: ${reason}.`)));
  };
  if (!isLimited()) {
    poll({ ...page, report }, EVERY_MS, async (signal) => {
      patch(quotas, card("Quotas", quotaTable(page, (await get("v1/quotas", {}, signal)).quotas)));
    });
  }
  return [heading("Activity", !isLimited() && usageLink("What takes the space?", "keys")), top, quotas, content];
}

const limitOf = (rows, which) => rows.length >= ROWS_MAX && h("p.progress", `These are the ${ROWS_MAX} ${which}.`);

/** Links to the key of a hot key or slow request, in its key space. What may be only a prefix links to a list. */
function keyCell(row) {
  if (!("key" in row || "key_b64" in row)) return "";
  const key = field(row, "key");
  const link = (page, query, mark) => h("a", { href: address(page, query) }, name(key, 60), mark && "…");
  const isCut = (base) => base.length + key.length >= KEY_BYTES_MAX;
  if (row.space === "queue") return [muted("queue "), name(key, 60)];
  // A read of a range is counted for its first key, which need not exist.
  if (row.space === "etcd") return [muted("etcd "), link("keys", { prefix: ETCD + key }, isCut(ETCD))];
  if (row.space === "redis") {
    const database = `${row.database}`;
    const isLong = isCut(`_redis/{db${database}}/`);
    const own = isLong ? link("redis", { database, prefix: key }, true) : link("redisKey", { database, key });
    return [muted(`Redis ${database} `), own];
  }
  // Of the gateway's keys, the node names only the folder.
  return isCut("") || key.startsWith("_gateway/") ? link("keys", { prefix: key }, true) : link("key", { key });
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
    usageOf(quota),
  ];
  const rows = quotas.slice(first, first + QUOTAS_MAX).map(cells);
  const none = ["No quotas. ", command("kvctl quota set logs --prefix logs/ --bytes 2GiB"), " makes one."];
  const nothing = whyEmpty(page, null, "quota", none);
  const next = first + QUOTAS_MAX < quotas.length && `${first + QUOTAS_MAX}`;
  return [table(["Name", "For", "State", "#Size", "#Keys", "#Action"], rows, nothing), pager(page, next)];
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

function usageOf({ prefix, etcd, redis }) {
  if (typeof redis === "number") return usageLink("Usage", "redis", "", redis);
  if (typeof etcd === "string") return usageLink("Usage", "etcd", fromText(etcd));
  return typeof prefix === "string" && usageLink("Usage", "keys", fromText(prefix));
}

function stateOf(quota) {
  const reaches = (share) =>
    ["bytes", "keys"].some((each) => quota[`used_${each}`] >= share * Number(quota[`max_${each}`] ?? Infinity));
  if (quota.used_bytes === null) return badge("quiet", "measuring");
  return reaches(1) ? badge("bad", "full") : reaches(NEARLY) ? badge("warning", "nearly full") : badge("good", "ok");
}
