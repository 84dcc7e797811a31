// The page "Locks": the locks that are held, or the elections that have a leader.

import { get, segment } from "./api.js";
import { field } from "./bytes.js";
import { h, patch } from "./dom.js";
import { count, duration } from "./format.js";
import { poll } from "./live.js";
import { address, heading, muted, pager, prefixForm, table, unfolding } from "./parts.js";

const EVERY_MS = 5000;
const ROWS_MAX = 25;
const VALUE_BYTES_MAX = 200;

export function locks(page) {
  const { prefix = "", start, elections } = page.query;
  const kind = elections ? "elections" : "locks";
  const listing = h("section.card");
  poll(page, EVERY_MS, async (signal) => {
    // The store keeps a key for each holder. Its revision is the fence.
    const found = await get("v1/kv", { prefix: `_${kind}/${prefix}`, start, limit: ROWS_MAX }, signal);
    const rows = await Promise.all(found.items.map((item) => rowOf(kind, item, signal)));
    const columns = ["Name", elections ? "Leader" : "Holder", "#Fence", "#Expires in", "#Waiting"];
    const nothing = elections
      ? "No election has a leader."
      : ["No lock is held. ", h("code", "kvctl lock"), " takes one."];
    const next = found.next && `${field(found.items.at(-1), "key")}\0`;
    patch(listing, table(columns, rows.filter(Boolean), nothing), pager(page, next));
  });
  const tab = (text, value) =>
    h(
      "a",
      { href: address("locks", { prefix, elections: value }), "aria-current": !value === !elections && "true" },
      text,
    );
  return [
    heading(elections ? "Elections" : "Locks", h("div.tabs", tab("Locks", ""), tab("Elections", "1"))),
    prefixForm(page),
    listing,
  ];
}

/** Returns null if the lock has been released since the scan. */
async function rowOf(kind, item, signal) {
  const lock = field(item, "key").slice(kind.length + 2);
  let holder = { ...item, fence: item.revision };
  try {
    if (lock !== "." && lock !== "..") holder = await get(`v1/${kind}/${segment(lock)}`, {}, signal);
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
  const shown = holder.holders
    ? [muted(`${holder.holders.length} of ${holder.permits} permits`), holder.holders.map((each) => h("div", valueOf(each)))]
    : valueOf(holder);
  return [unfolding(lock), shown, holder.fence, duration(holder.ttl_ms), count(holder.waiting)];
}

function valueOf(holder) {
  const value = field(holder, "value");
  return value
    ? [unfolding(value.slice(0, VALUE_BYTES_MAX)), value.length > VALUE_BYTES_MAX && "…"]
    : muted("gave no value");
}
