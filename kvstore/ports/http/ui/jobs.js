// The page of one queue: its waiting, running or delayed jobs, or its dead letters.

import { get, request, segment } from "./api.js";
import { INVISIBLE, escapeCharacter, field, toText } from "./bytes.js";
import { command } from "./commands.js";
import { h, patch } from "./dom.js";
import { count, duration, plural } from "./format.js";
import { excerpt, left, refreshed, whyEmpty } from "./lists.js";
import * as parts from "./parts.js";

const { address, button, confirm, heading, muted, pager, table } = parts;
const EVERY_MS = 5000;
/** The node handles all dead letters in steps, which may take longer than a usual request. */
const ALL_LETTERS_S = 60;

const lineOf = (text) => h("div", h("code.name", { dir: "ltr" }, text.replace(INVISIBLE, escapeCharacter)));
const errorOf = (job) => (job.error ? job.error.split("\n").map(lineOf) : muted("–"));

/** By the last segment of their route. `column` and `cell` are what only this state has. */
const STATES = {
  waiting: { tab: "Waiting", noun: "waiting job", column: "Last error", cell: errorOf },
  running: { tab: "Running", noun: "running job", column: "#Running for", cell: (job) => duration(job.age_ms) },
  delayed: { tab: "Delayed", noun: "delayed job", column: "#Due in", cell: (job) => left(job.due_in_ms) },
  dead: { tab: "Dead", noun: "dead letter", column: "Last error", cell: errorOf },
};

export function queue(page) {
  const { name = "", start } = page.query;
  const state = Object.keys(STATES).find((each) => page.query[each]) ?? "running";
  const { noun, column, cell } = STATES[state];
  const path = `v1/queues/${segment(name)}`;
  const [listing, below] = [h("section.card"), h("div.stack")];
  const refresh = refreshed(page, EVERY_MS, async (signal) => {
    const found = await get(`${path}/${state}`, { cursor: start }, signal);
    const rows = found.items.map((job) => [
      `${job.id}`,
      excerpt(field(job, "value"), `Job ${job.id}`),
      count(job.deliveries),
      cell(job),
      state === "dead" ? letterButtons(shown, job.id) : cancelButton(shown, job, state),
    ]);
    const nothing = whyEmpty(page, found.next, noun, `This queue has no ${noun}s.`);
    patch(listing, table(["Id", "Value", "#Deliveries", column, "#Action"], rows, nothing), pager(page, found.next));
    patch(below, state === "dead" && rows.length > 0 && allLetters(shown));
  });
  const shown = { name, path, refresh };
  const tab = ([each, { tab: text }]) =>
    h("a", { href: address("queue", { name, [each]: "1" }), "aria-current": each === state && "true" }, text);
  return [heading(["Queue ", parts.unfolding(name)], h("div.tabs", Object.entries(STATES).map(tab))), listing, below];
}

function cancelButton({ path, refresh }, { id, deliveries }, state) {
  const isUnstarted = state === "waiting" && deliveries === 0;
  const cancel = async () => {
    const query = { id, if_unstarted: isUnstarted ? 1 : null };
    const { cancelled } = await request("POST", `${path}/cancel`, { query }).finally(refresh);
    const reason = isUnstarted ? "a worker has taken it" : "it has become a dead letter";
    return !cancelled && `Job ${id} was already gone, or ${reason}.`;
  };
  const effect = isUnstarted ? "It will not run." : "A worker that runs it is not interrupted.";
  return button("Cancel job", () => confirm("Cancel job", `Delete job ${id}? ${effect}`, "Delete job", cancel), "link");
}

function letterButtons({ path, refresh }, id) {
  const action = (method, route) => async () => {
    const { retried, deleted } = await request(method, `${path}/${route}`, { query: { id } }).finally(refresh);
    return !(retried ?? deleted) && `Job ${id} is no longer a dead letter.`;
  };
  const retry = () => confirm("Retry job", `Put job ${id} back into its queue?`, "Retry", action("POST", "retry"));
  const discard = () => confirm("Discard job", `Delete job ${id} for good?`, "Discard", action("DELETE", "dead"));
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
