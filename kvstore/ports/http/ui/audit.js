// The page "Audit": who has administered the cluster or deleted in bulk, the newest first.

import { get, stringify } from "./api.js";
import { escaped, unescaped } from "./bytes.js";
import { command } from "./commands.js";
import { h, patch } from "./dom.js";
import { count, duration } from "./format.js";
import { unanswered } from "./lists.js";
import { poll } from "./live.js";
import { address, badge, brief, card, form, go, heading, input, muted, name, table } from "./parts.js";

const EVERY_MS = 5000;
const ROWS = 100;
/** A node remembers this many lines, and an answer has no more. */
const ROWS_MAX = 1000;
const COLUMNS = ["Time", "User", "From", "Node", "What", "Outcome"];

export function audit(page) {
  const { match = "", all } = page.query;
  const limit = all ? ROWS_MAX : ROWS;
  const content = h("div.stack");
  const listOf = ({ lines, more }, none) => [table(COLUMNS, lines.toReversed().map(rowOf), none), more && rest(page)];
  poll(page, EVERY_MS, async (signal) => {
    const [found, ranges] = await Promise.all([
      get("v1/audit", { match, limit }, signal),
      match && get("v1/audit", { key: match, limit }, signal),
    ]);
    const nothing = match ? ["No line contains ", name(match), "."] : "Nothing was logged since the nodes started.";
    const shown = new Set(found.lines.map(stringify));
    const others = (ranges.lines ?? []).filter((line) => !shown.has(stringify(line)));
    const hasRanges = others.length > 0;
    patch(
      content,
      unanswered([...new Set([...found.missing, ...(ranges.missing ?? [])])]),
      h("p.muted", reach(found.uptime_s)),
      h("div", (found.lines.length > 0 || !hasRanges) && h("section.card", listOf(found, nothing))),
      h("div", hasRanges && card("Deleted ranges in which a key of this name lies", listOf({ ...ranges, lines: others }))),
    );
  });
  const attributes = { name: "match", value: escaped(match), placeholder: "A user, node, action or key" };
  const search = form("bar", [input("Search", attributes), h("button", "Show")], (given) =>
    go(page.name, { match: unescaped(given.match.trim()) }),
  );
  const undo = command("kvctl backup restore ARCHIVE --at TIME --prefix PREFIX");
  const help = h("p.muted", "Each time is just before its act, so ", undo, " undoes a delete.");
  return [heading("Audit"), search, content, help];
}

/** Says how far back each node's lines go, the shortest first. */
function reach(uptimes) {
  const sorted = Object.entries(uptimes).sort(([, one], [, other]) => one - other);
  const starts = sorted.map(([node, seconds]) => `${node} ${duration(1000 * seconds)} ago`).join(", ");
  return `A node remembers ${count(ROWS_MAX)} lines, and none from before its start: ${starts}. Its log has them all.`;
}

function rest(page) {
  if (page.query.all) {
    return h("p.progress", `These are the newest ${count(ROWS_MAX)} lines. Search for a node to see the rest.`);
  }
  const more = h("a.button", { href: address(page.name, { ...page.query, all: "1" }) }, "Show older lines");
  return h("div.pager", muted(`These are the newest ${ROWS} lines.`), more);
}

function rowOf({ time, user, from, node, action, facts, outcome }) {
  // The node has escaped the keys already.
  const details = Object.entries(facts).map(([each, fact]) => [muted(` ${each}=`), h("code.name", brief(fact))]);
  const result = outcome === "ok" ? outcome : badge("bad", outcome);
  return [h("code", time), user ?? muted("anonymous"), from, node, [action, ...details.flat()], result];
}
