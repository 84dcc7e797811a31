// The page "Locks": the locks that are held, or the elections that have a leader, and who waits for them.

import { get, request, segment } from "./api.js";
import { field } from "./bytes.js";
import { command } from "./commands.js";
import { h, patch } from "./dom.js";
import { count, duration } from "./format.js";
import { isLimited } from "./grants.js";
import { excerpt, inspect, left, refreshed, whyEmpty } from "./lists.js";
import * as parts from "./parts.js";

const { address, button, heading, muted, pager, prefixForm, table, unfolding } = parts;
const EVERY_MS = 5000;
const ROWS_MAX = 25;
const WAITERS_IN_ROW_MAX = 3;
/** No lock has more. */
const WAITERS_MAX = 1000;
const KINDS = {
  locks: { title: "Locks", holder: "Holder", noun: "held lock", verb: "Free" },
  elections: { title: "Elections", holder: "Leader", noun: "election with a leader", verb: "Depose" },
};

export function locks(page) {
  const { prefix = "", start, elections } = page.query;
  const kind = elections ? "elections" : "locks";
  const { title, holder, noun } = KINDS[kind];
  const listing = h("section.card");
  const refresh = refreshed(page, EVERY_MS, async (signal) => {
    const found = await get("v1/kv", { prefix: `_${kind}/${prefix}`, start, limit: ROWS_MAX }, signal);
    const states = await Promise.all(found.items.map((item) => stateOf(kind, item, signal)));
    const rows = states.filter(Boolean).flatMap((state) => rowsOf(kind, state, refresh));
    const columns = ["Name", holder, "#Fence", "#Held for", "#Expires in", "Waiting"];
    const none = elections
      ? "No election has a leader."
      : ["No lock is held. ", command("kvctl lock nightly -- echo hello"), " runs a command under one."];
    const next = found.next && `${field(found.items.at(-1), "key")}\0`;
    patch(
      listing,
      table([...columns, ...(isLimited() ? [] : ["#Action"])], rows, whyEmpty(page, next, noun, none), [0, 2]),
      pager(page, next),
    );
  });
  const tab = (text, value) =>
    h(
      "a",
      { href: address("locks", { prefix, elections: value }), "aria-current": !value === !elections && "true" },
      text,
    );
  return [heading(title, h("div.tabs", tab("Locks", ""), tab("Elections", "1"))), prefixForm(page), listing];
}

const pathOf = (kind, name) => `v1/${kind}/${segment(name)}`;
const read = (kind, name, waiters, signal) =>
  request("GET", pathOf(kind, name), { headers: { "KV-Waiters": waiters }, signal });

/** Returns null if the lock has been released since the scan. */
async function stateOf(kind, item, signal) {
  const name = field(item, "key").slice(kind.length + 2);
  // A browser cannot ask for these names. The key has the first holder's value, and its revision is the fence.
  if (name === "." || name === "..") return { ...item, name, fence: item.revision, ttl_ms: null };
  try {
    return { ...(await read(kind, name, WAITERS_IN_ROW_MAX, signal)), name };
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
}

/** One row for each holder. */
function rowsOf(kind, state, refresh) {
  const { name, permits, holders = [state] } = state;
  return holders.map((holder, at) => [
    [unfolding(name), at === 0 && permits && h("div.muted", `${holders.length} of ${permits} permits`)],
    valueOf(holder),
    holder.fence,
    duration(holder.held_ms),
    holder.ttl_ms === null ? "–" : left(holder.ttl_ms),
    at === 0 && waitersOf(kind, state),
    ...(isLimited() ? [] : [freeButton(kind, name, holder, refresh)]),
  ]);
}

function valueOf(caller) {
  const value = field(caller, "value");
  return value ? excerpt(value, "Value") : muted("gave no value");
}

function waitersOf(kind, { name, waiting, waiters }) {
  if (!waiters) return "–"; // A name that a browser cannot ask for.
  if (waiters.length === 0) return muted("nobody");
  const line = (each) => h("div", valueOf(each), each.waited_ms !== null && muted(` for ${duration(each.waited_ms)}`));
  const all = async () => {
    try {
      const found = await read(kind, name, WAITERS_MAX);
      const rows = found.waiters.map((each, at) => [at + 1, valueOf(each), duration(each.waited_ms)]);
      inspect("Waiters", table(["Place", "Waiter", "#Waiting for"], rows, "Nobody waits any more."));
    } catch (error) {
      inspect("Waiters", parts.problem(error));
    }
  };
  return [waiters.map(line), waiting > waiters.length && button(`Show all ${count(waiting)}`, all, "link")];
}

function freeButton(kind, name, holder, refresh) {
  const { verb } = KINDS[kind];
  const free = async () => {
    try {
      await request("DELETE", pathOf(kind, name), { query: { fence: holder.fence } }).finally(refresh);
    } catch (error) {
      if (error.status === 412) return `No holder has the fence ${holder.fence} any more. A later one is left alone.`;
      throw error;
    }
  };
  const question = () => [
    ["Take ", parts.name(name), ` from the holder with the fence ${holder.fence} (`, valueOf(holder), ")? "],
    "The next waiter gets it. If the holder is alive, it goes on working until its next renewal.",
  ];
  return button(verb, () => parts.confirm(verb, question(), verb, free), "link");
}
