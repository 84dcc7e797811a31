// The page "Queues": the work queues that have items, or the schedules of periodic jobs.

import { get, request, segment } from "./api.js";
import { fromText } from "./bytes.js";
import { command } from "./commands.js";
import { h, patch } from "./dom.js";
import { count, duration } from "./format.js";
import { left, refreshed, whyEmpty } from "./lists.js";
import { poll } from "./live.js";
import * as parts from "./parts.js";

const { address, badge, brief, heading, muted, pager, prefixForm, table } = parts;
const EVERY_MS = 5000;

export function queues(page) {
  const { prefix, schedules } = page.query;
  const tab = (text, value) =>
    h(
      "a",
      { href: address("queues", { prefix, schedules: value }), "aria-current": !value === !schedules && "true" },
      text,
    );
  return [
    heading(schedules ? "Schedules" : "Queues", h("div.tabs", tab("Queues", ""), tab("Schedules", "1"))),
    prefixForm(page),
    schedules ? scheduleList(page) : queueList(page),
  ];
}

function queueList(page) {
  const listing = h("section.card");
  poll(page, EVERY_MS, async (signal) => {
    const found = await get("v1/queues", { prefix: page.query.prefix, cursor: page.query.start }, signal);
    const columns = ["Name", "#Waiting", "#Oldest", "#Held or delayed", "#Dead"];
    const none = ["No queue has items. ", command("kvctl queue put mail hello"), " adds one."];
    const nothing = whyEmpty(page, found.next, "queue with items", none);
    const rows = found.queues.map(queueRow);
    patch(listing, table(columns, rows, nothing), pager(page, found.next && fromText(found.next)));
  });
  return listing;
}

const link = (name, query, text = parts.name(fromText(name))) =>
  h("a", { href: address("queue", { name: fromText(name), ...query }) }, text);

function queueRow({ name, waiting, oldest_ms: oldest, held, dead }) {
  return [
    link(name, {}),
    count(waiting),
    duration(waiting ? oldest : null),
    count(held),
    dead ? link(name, { dead: "1" }, badge("bad", count(dead))) : count(dead),
  ];
}

function scheduleList(page) {
  const listing = h("section.card");
  const refresh = refreshed(page, EVERY_MS, async (signal) => {
    const found = await get("v1/schedules", { prefix: page.query.prefix, cursor: page.query.start }, signal);
    const rows = found.schedules.map((each) => scheduleRow(each, refresh));
    const columns = ["Queue", "Schedule", "When", "Last slot", "Next slot", "#Action"];
    const example = command("kvctl queue schedule mail digest hello --every 1h --once");
    const nothing = whyEmpty(page, found.next, "queue with a schedule", ["No schedules. ", example, " makes one."]);
    patch(listing, table(columns, rows, nothing, [0, 1]), pager(page, found.next && fromText(found.next)));
  });
  return listing;
}

function scheduleRow({ queue, name, every_ms: everyMs, cron, timezone, due_in_ms: dueMs, ...slots }, refresh) {
  const remove = async () => {
    const path = `v1/schedules/${segment(fromText(queue))}/${segment(name)}`;
    const { removed } = await request("DELETE", path).finally(refresh);
    return !removed && "The schedule was already gone.";
  };
  const effect = "? Its jobs stay. A worker that declares it brings it back when that worker restarts.";
  const question = () => ["Remove ", parts.name(name), " of the queue ", parts.name(fromText(queue)), effect];
  const due = muted(dueMs > 0 ? ["in ", left(dueMs)] : dueMs > -1000 ? "now" : `overdue by ${duration(-dueMs)}`);
  const idle = !slots.is_declared && h("div", badge("bad", "puts no jobs"), " No running program declares it.");
  return [
    link(queue, { waiting: "1" }),
    parts.unfolding(name),
    cron ? [h("code", brief(cron)), " ", muted(timezone)] : `every ${exactly(everyMs)}`,
    slots.last_slot ? h("code", slots.last_slot) : muted("none yet"),
    [h("code", slots.next_slot), " ", due, idle],
    parts.button("Remove", () => parts.confirm("Remove schedule", question(), "Remove", remove), "link"),
  ];
}

/** `duration` would round an interval like 3601 s. */
function exactly(ms) {
  const [unit, unitMs] = Object.entries({ d: 86_400_000, h: 3_600_000, min: 60_000, s: 1000 }).find(
    ([, each]) => ms % each === 0,
  );
  return `${count(ms / unitMs)} ${unit}`;
}
