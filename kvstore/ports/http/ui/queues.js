// The page "Queues": the work queues that have items.

import { get } from "./api.js";
import { fromText } from "./bytes.js";
import { h, patch } from "./dom.js";
import { count, duration } from "./format.js";
import { poll } from "./live.js";
import { badge, heading, pager, prefixForm, table, unfolding } from "./parts.js";

const EVERY_MS = 5000;

export function queues(page) {
  const { prefix = "", start } = page.query;
  const listing = h("section.card");
  poll(page, EVERY_MS, async (signal) => {
    const found = await get("v1/queues", { prefix, cursor: start }, signal);
    const columns = ["Name", "#Waiting", "#Oldest", "#Held or delayed", "#Dead"];
    const nothing = ["No queue has items. ", h("code", "kvctl queue put"), " adds one."];
    patch(listing, table(columns, found.queues.map(rowOf), nothing), pager(page, found.next && fromText(found.next)));
  });
  const help = h("p.muted", h("code", "kvctl queue dead NAME"), " lists dead letters with their errors.");
  return [heading("Queues"), prefixForm(page), listing, help];
}

function rowOf({ name, waiting, oldest_ms: oldest, held, dead }) {
  const deaths = dead ? badge("bad", count(dead)) : count(dead);
  return [unfolding(fromText(name)), count(waiting), duration(waiting ? oldest : null), count(held), deaths];
}
