// The page "Audit": who has administered the cluster or deleted in bulk, the newest first.

import { get } from "./api.js";
import { escaped, fromText, unescaped } from "./bytes.js";
import { h, patch } from "./dom.js";
import { duration } from "./format.js";
import { poll } from "./live.js";
import { badge, form, go, heading, input, muted, table, unfolding } from "./parts.js";

const EVERY_MS = 5000;

export function audit(page) {
  const { match = "" } = page.query;
  const content = h("div.stack");
  poll(page, EVERY_MS, async (signal) => {
    const found = await get("v1/audit", { match }, signal);
    const missing = `Not included, because they did not answer: ${found.missing.join(", ")}.`;
    const columns = ["Time", "User", "From", "Node", "What", "Outcome"];
    const uptime = duration(1000 * Math.min(...Object.values(found.uptime_s)));
    patch(
      content,
      h("div", found.missing.length > 0 && h("p.notice.warning", missing)),
      h("section.card", table(columns, found.lines.reverse().map(rowOf), "There are no such lines.")),
      h("p.muted", `The last start of a node was ${uptime} ago. The nodes' logs have the older lines too.`),
    );
  });
  const fields = [input("Search", { name: "match", value: escaped(match), maxlength: 200 }), h("button", "Show")];
  const search = form("bar", fields, (given) => go(page.name, { match: unescaped(given.match.trim()) }));
  const help = h("p.muted", "Each time is just before its act: give it to ", h("code", "kvctl backup restore --at"), ".");
  return [heading("Audit"), search, content, help];
}

function rowOf({ time, user, from, node, action, facts, outcome }) {
  const details = Object.entries(facts).map(([name, fact]) => [muted(` ${name}=`), unfolding(fromText(fact))]);
  const result = outcome === "ok" ? outcome : badge("bad", outcome);
  return [h("code", time), user ?? muted("anonymous"), from, node, [action, ...details.flat()], result];
}
