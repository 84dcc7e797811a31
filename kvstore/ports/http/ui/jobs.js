// The page of one queue: its waiting, running or delayed jobs, or its dead letters.

import { get, request, segment } from "./api.js";
import { INVISIBLE, escapeCharacter, field, toText } from "./bytes.js";
import { command } from "./commands.js";
import { h, patch } from "./dom.js";
import { count, duration, plural } from "./format.js";
import { excerpt, left, refreshed, whyEmpty } from "./lists.js";
import * as parts from "./parts.js";

const { address, button, confirm, heading, muted, table } = parts;
const EVERY_MS = 5000;
/** The node handles all dead letters in steps, which may take longer than a usual request. */
const ALL_LETTERS_S = 60;

const lineOf = (text) => h("div", h("code.name", { dir: "ltr" }, text.replace(INVISIBLE, escapeCharacter)));
const errorOf = (job) => (job.error ? job.error.split("\n").map(lineOf) : muted("–"));

/** By the last segment of their route. `times` are the columns that only this state has, with their cells. */
const STATES = {
  waiting: { tab: "Waiting", noun: "waiting job", times: {} },
  running: { tab: "Running", noun: "running job", times: { "#Running for": (job) => duration(job.age_ms) } },
  delayed: { tab: "Delayed", noun: "delayed job", times: { "#Due in": (job) => left(job.due_in_ms) } },
  dead: { tab: "Dead", noun: "dead letter", times: {} },
};

export function queue(page) {
  const { name = "", start } = page.query;
  let state = Object.keys(STATES).find((each) => page.query[each]);
  const path = `v1/queues/${segment(name)}`;
  const [tabs, listing, below] = [h("div.tabs"), h("section.card"), h("div.stack")];
  const showTabs = (counts) => {
    const tab = ([each, { tab: text }]) =>
      h(
        "a",
        { href: address("queue", { name, [each]: "1" }), "aria-current": each === state && "true" },
        text,
        each in counts && ` ${counts[each]}`,
      );
    patch(tabs, Object.entries(STATES).map(tab));
  };
  const refresh = refreshed(page, EVERY_MS, async (signal) => {
    const counts = await countsOf(path, signal);
    state ??= Object.keys(STATES).find((each) => counts[each] !== "0") ?? "waiting";
    showTabs(counts);
    const { noun, times } = STATES[state];
    const found = await get(`${path}/${state}`, { cursor: start }, signal);
    const rows = found.items.map((job) => [
      `${job.id}`,
      valueOf(job),
      count(job.deliveries),
      ...Object.values(times).map((cell) => cell(job)),
      errorOf(job),
      state === "dead" ? letterButtons(shown, job) : cancelButton(shown, job, state),
    ]);
    const columns = ["Id", "Value", "#Deliveries", ...Object.keys(times), "Last error", "#Action"];
    const nothing = whyEmpty(page, found.next, noun, `This queue has no ${noun}s.`);
    patch(listing, table(columns, rows, nothing), pager(page, state, found.next));
    patch(below, state === "dead" && rows.length > 0 && allLetters(shown));
  });
  const shown = { name, path, refresh };
  showTabs({});
  return [heading(["Queue ", parts.unfolding(name)], tabs), listing, below];
}

/** The number of jobs in each state, as text. A node counts running and delayed jobs together, so the first page of
    the running ones tells them apart, if it has them all. */
async function countsOf(path, signal) {
  const { waiting, held, dead } = await get(path, {}, signal);
  const { items, next } = held ? await get(`${path}/running`, {}, signal) : { items: [] };
  const running = count(items.length) + (next ? "+" : "");
  const delayed = !next && { delayed: count(Math.max(0, held - items.length)) };
  return { waiting: count(waiting), running, ...delayed, dead: count(dead) };
}

/** A cursor leads only forward, so the address keeps those of the `earlier` pages. */
function pager(page, state, next) {
  const { name, start, earlier = "" } = page.query;
  const cursors = [...earlier.split(" "), start].filter(Boolean);
  const link = (text, trail) => {
    const query = { name, [state]: "1", start: trail.at(-1), earlier: trail.slice(0, -1).join(" ") };
    return h("a.button", { href: address("queue", query) }, text);
  };
  const backward = start && [link("First page", []), link("Previous page", cursors.slice(0, -1))];
  return (backward || next) && h("div.pager", backward, next && link("Next page", [...cursors, next]));
}

const valueOf = (job) => excerpt(field(job, "value"), `Job ${job.id}`);
/** An id alone does not show the user that it is the right job. */
const described = (job) => [`job ${job.id} (`, valueOf(job), ")"];

function cancelButton({ path, refresh }, job, state) {
  const { id, deliveries } = job;
  const isUnstarted = state === "waiting" && deliveries === 0;
  const cancel = async () => {
    const query = { id, if_unstarted: isUnstarted ? 1 : null };
    const { cancelled } = await request("POST", `${path}/cancel`, { query }).finally(refresh);
    const reason = isUnstarted ? "a worker has taken it" : "it has become a dead letter";
    return !cancelled && `Job ${id} was already gone, or ${reason}.`;
  };
  const effect = isUnstarted ? "It will not run." : "A worker that runs it is not interrupted.";
  const ask = () => confirm("Cancel job", ["Delete ", described(job), `? ${effect}`], "Delete job", cancel);
  return button("Cancel job", ask, "link");
}

function letterButtons({ path, refresh }, job) {
  const { id } = job;
  const action = (method, route) => async () => {
    const { retried, deleted } = await request(method, `${path}/${route}`, { query: { id } }).finally(refresh);
    return !(retried ?? deleted) && `Job ${id} is no longer a dead letter.`;
  };
  const retry = () =>
    confirm("Retry job", ["Put ", described(job), " back into its queue?"], "Retry", action("POST", "retry"));
  const discard = () =>
    confirm("Discard job", ["Delete ", described(job), " for good?"], "Discard", action("DELETE", "dead"));
  return [button("Retry", retry, "link"), " · ", button("Discard", discard, "link")];
}

function allLetters({ name, path, refresh }) {
  const retry = async () => {
    const { retried } = await request("POST", `${path}/retry`, { timeoutS: ALL_LETTERS_S }).finally(refresh);
    return retried ? `Put ${plural(retried, "job")} back.` : "There were no dead letters left.";
  };
  const question = () => ["Put all dead letters of ", parts.name(name), " back, also those of other pages?"];
  return [
    h(
      "div.actions.start",
      button("Retry all", () => confirm("Retry all", question(), "Retry all", retry)),
      muted("Or run ", command("kvctl queue retry --all", toText(name))),
    ),
    h("p.muted", "A queue keeps at most the first 1,000 characters of an error."),
  ];
}
