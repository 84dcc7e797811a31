// The page "Queues": the work queues that have items. And the page of one queue's running, delayed or dead items.

import { get, request, segment } from "./api.js";
import { field, fromText } from "./bytes.js";
import { h, patch } from "./dom.js";
import { count, duration } from "./format.js";
import { poll } from "./live.js";
import * as parts from "./parts.js";

const { address, badge, heading, pager, prefixForm, table } = parts;
const EVERY_MS = 5000;
const VALUE_BYTES_MAX = 1000;
const STATES = {
  running: { title: "Running in ", label: "Running items", query: {} },
  delayed: { title: "Delayed in ", label: "Delayed items", query: { delayed: "1" } },
  dead: { title: "Dead letters of ", label: "Dead letters", query: { dead: "1" } },
};

export function queues(page) {
  const { prefix = "", start } = page.query;
  const listing = h("section.card");
  poll(page, EVERY_MS, async (signal) => {
    const found = await get("v1/queues", { prefix, cursor: start }, signal);
    const columns = ["Name", "#Waiting", "#Oldest", "#Held or delayed", "#Dead"];
    const nothing = ["No queue has items. ", h("code", "kvctl queue put"), " adds one."];
    patch(listing, table(columns, found.queues.map(rowOf), nothing), pager(page, found.next && fromText(found.next)));
  });
  return [heading("Queues"), prefixForm(page), listing];
}

function rowOf({ name, waiting, oldest_ms: oldest, held, dead }) {
  const letters = { href: address("queue", { name: fromText(name), dead: "1" }) };
  const deaths = dead ? h("a", letters, badge("bad", count(dead))) : count(dead);
  const link = h("a", { href: address("queue", { name: fromText(name) }) }, parts.name(fromText(name)));
  return [link, count(waiting), duration(waiting ? oldest : null), count(held), deaths];
}

export function queue(page) {
  if (page.query.dead) return deadLetters(page);
  const { name = "", delayed, start } = page.query;
  const [path, state] = [`v1/queues/${segment(name)}`, delayed ? "delayed" : "running"];
  const cancel = (id) =>
    parts.confirm("Cancel job", `Delete item ${id}? A worker that runs it is not interrupted.`, "Delete", async () => {
      const { cancelled } = await request("POST", `${path}/cancel`, { query: { id } });
      if (!cancelled) throw new Error(`Item ${id} is no longer running or delayed.`);
      parts.go(page.name, page.query);
    });
  const listing = h("section.card");
  poll(page, EVERY_MS, async (signal) => {
    const found = await get(`${path}/${state}`, { cursor: start }, signal);
    const rows = found.items.map((item) => [
      `${item.id}`,
      parts.unfolding(field(item, "value").slice(0, VALUE_BYTES_MAX)),
      count(item.deliveries),
      duration(delayed ? item.due_in_ms : item.age_ms),
      parts.button("Cancel job", () => cancel(item.id)),
    ]);
    const columns = ["Id", "Value", "#Deliveries", delayed ? "#Due in" : "#Running for", "Action"];
    const nothing = `No item${found.next || start ? " on this page" : ""} is ${state}.`;
    patch(listing, table(columns, rows, nothing), pager(page, found.next));
  });
  return [headingOf(name, state), listing];
}

function deadLetters(page) {
  const { name = "", start } = page.query;
  const listing = h("section.card");
  poll(page, EVERY_MS, async (signal) => {
    const found = await get(`v1/queues/${segment(name)}/dead`, { cursor: start }, signal);
    const rows = found.items.map((item) => [
      `${item.id}`,
      parts.unfolding(field(item, "value").slice(0, VALUE_BYTES_MAX)),
      count(item.deliveries),
      parts.unfolding(fromText(item.error)),
    ]);
    const columns = ["Id", "Value", "#Deliveries", "Last error"];
    patch(listing, table(columns, rows, "No dead letters."), pager(page, found.next));
  });
  const help = h("p.muted", h("code", "kvctl queue retry NAME"), " puts them back into the queue.");
  return [headingOf(name, "dead"), listing, help];
}

function headingOf(name, state) {
  const others = Object.entries(STATES).filter(([each]) => each !== state);
  const links = others.map(([, { label, query }]) => h("a.button", { href: address("queue", { name, ...query }) }, label));
  return heading([STATES[state].title, parts.unfolding(name)], ...links);
}
