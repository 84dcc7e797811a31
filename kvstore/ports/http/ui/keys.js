// The page "Keys": the keys with a prefix, page by page, and their changes as they happen.

import { get } from "./api.js";
import { field, prefixEnd } from "./bytes.js";
import { h, patch } from "./dom.js";
import { edit } from "./editor.js";
import { clock, duration } from "./format.js";
import { follow } from "./live.js";
import * as parts from "./parts.js";

const { address, badge, card, muted, name } = parts;
const ROWS_MAX = 50;
/** Each large folder costs a scan of all shards. A page ends after this many, even if it is not full. */
const SCANS_MAX = 8;
const SCAN_ITEMS = 100;
const CHANGES_MAX = 20;
const TONES = { put: "accent", delete: "bad", expire: "quiet" };
export const KEPT_APART =
  "The keys of Redis' databases 0 to 15 and of etcd count in the overview, but only redis-cli and etcdctl show them.";

export function keys(page) {
  const { prefix = "", start = "", flat = "" } = page.query;
  const [listing, state, feed] = [h("div"), h("div.corner"), h("ol.changes")];
  const changes = [];
  let shown = null;
  // How many changes have concerned this page, and how many of them `shown` includes.
  let [changeCount, shownCount] = [0, -1];
  const load = async (signal) => {
    const [isFirst, countAtStart] = [!shown, changeCount];
    for await (const part of listed(prefix, start, flat, signal)) {
      if (isFirst || part.isWhole) patch(listing, keyTable(page, (shown = part)));
    }
    shownCount = countAtStart;
  };
  const onChange = (event) => {
    const key = field(event, "key");
    changes.unshift({ key, type: event.type, at: new Date() });
    changes.splice(CHANGES_MAX);
    patch(
      feed,
      changes.map((each) =>
        h("li", badge(TONES[each.type], each.type), parts.keyLink(each.key), muted(clock(each.at))),
      ),
    );
    if (shown?.isWhole && concerns(event.type, key)) changeCount++;
    return shownCount !== changeCount;
  };
  const concerns = (type, key) => {
    const isInKnownFolder = type === "put" && shown.rows.some((row) => !row.item && key.startsWith(row.key));
    return key >= start && (shown.next === null || key < shown.next) && !isInKnownFolder;
  };
  const probe = (signal) => get("v1/kv", { prefix, limit: 1, keys_only: 1 }, signal);
  follow(page, { prefix }, { load, probe, onChange, onState: (now) => patch(state, parts.watchState(now)) });
  const grouping = h(
    "a.button",
    { href: address("keys", { prefix, flat: flat ? "" : "1" }) },
    flat ? "Group by /" : "Flat list",
  );
  return [
    parts.heading(
      "Keys",
      parts.button("New key", () => edit(prefix, null, (key) => parts.go("key", { key })), "primary"),
    ),
    parts.prefixForm(page, grouping),
    h(
      "div.split",
      h("section.card", { "aria-label": "Keys" }, trail(prefix, flat), listing),
      card("Changes", state, feed),
    ),
    !prefix && h("p.muted", KEPT_APART),
  ];
}

/** Links to the folders in which `path` lies. */
export function trail(path, flat) {
  const folders = path.match(/[^/]*\/|[^/]+/g) ?? [];
  const link = (text, prefix) => h("a", { href: address("keys", { prefix, flat }) }, text);
  return h(
    "p.trail",
    link("All keys"),
    folders.map((each, at) => link(name(each), folders.slice(0, at + 1).join(""))),
  );
}

/** Yields the page after each scan. Unless it is flat, all keys of a folder make one row, without `item`. */
async function* listed(prefix, start, isFlat, signal) {
  const rows = [];
  let next = start;
  for (let scans = 1; ; scans++) {
    const query = { prefix, start: next || null, limit: isFlat ? ROWS_MAX : SCAN_ITEMS, keys_only: 1, with_ttl: 1 };
    const found = await get("v1/kv", query, signal);
    let hasMore = found.next !== null;
    for (const item of found.items) {
      const key = field(item, "key");
      if (key < next) continue;
      if (rows.length === ROWS_MAX) {
        hasMore = true;
        break;
      }
      const slash = isFlat ? -1 : key.indexOf("/", prefix.length);
      rows.push(slash < 0 ? { key, item } : { key: key.slice(0, slash + 1) });
      next = slash < 0 ? `${key}\0` : prefixEnd(rows.at(-1).key);
    }
    const isWhole = !hasMore || rows.length === ROWS_MAX || scans === SCANS_MAX;
    yield { rows, next: hasMore ? next : null, isWhole };
    if (isWhole) return;
  }
}

function keyTable(page, { rows, next, isWhole }) {
  const { prefix = "" } = page.query;
  const rest = (key) => name(key.slice(prefix.lastIndexOf("/") + 1) || key);
  const cells = ({ key, item }) =>
    item
      ? [
          h("a.file", { href: address("key", { key }) }, rest(key)),
          item.revision,
          item.version,
          item.lease ? ["lease ", parts.leaseLink(item.lease)] : item.ttl_ms !== null && duration(item.ttl_ms),
        ]
      : [h("a.folder", { href: address("keys", { prefix: key }) }, rest(key)), "", "", ""];
  const nothing = prefix || page.query.start ? "No key begins with this prefix." : "The store has no keys yet.";
  return [
    parts.table(["Key", "#Revision", "#Version", "#Expires"], rows.map(cells), nothing),
    isWhole && parts.pager(page, next),
  ];
}
