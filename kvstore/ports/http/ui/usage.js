// The largest prefixes among the store's keys, etcd's, or those of a Redis database. It is a part of "Activity".

import { request } from "./api.js";
import { field } from "./bytes.js";
import { h, patch } from "./dom.js";
import { count, plural, size } from "./format.js";
import { once } from "./live.js";
import { address, empty, heading, muted, name, prefixForm, table } from "./parts.js";

const MEASURING_S = 60;
/** The node reports no more. */
const GROUPS_MAX = 100;

/** `space` is keys, etcd or redis, and only redis has a `database`. */
export const usageLink = (text, space, prefix, database) =>
  h("a", { href: address("activity", { usage: space, database: database?.toString(), prefix }) }, text);

export function usage(page) {
  const { usage: space, database = "0", prefix = "" } = page.query;
  const query = space === "etcd" ? { etcd: prefix } : { prefix, redis: space === "redis" ? database : null };
  const listing = h("section.card", empty("Measuring… This reads every key."));
  const report = (error) => {
    if (error) patch(listing);
    page.report(error);
  };
  once({ ...page, report }, async (signal) => {
    const found = await request("GET", "v1/usage", { query, timeoutS: MEASURING_S, signal });
    const rows = found.groups.map((group) => [groupOf(group, space, prefix), size(group.bytes), count(group.keys)]);
    const none = prefix ? ["No key begins with ", name(prefix), "."] : "There are no keys.";
    const largest = rows.length >= GROUPS_MAX && ` These are the ${GROUPS_MAX} largest prefixes.`;
    patch(
      listing,
      h("div", !found.complete && h("p.notice.warning", "Time ran out, so these numbers are too low.")),
      table(["Prefix", "#Size", "#Keys"], rows, found.complete ? none : "No key was read."),
      rows.length > 0 && h("p.progress", `In all ${size(found.bytes)} in ${plural(found.keys, "key")}.`, largest),
      space === "keys" && prefix && h("p.muted", "Jobs are left out. The top level has a row for each queue."),
    );
  });
  const title = space === "etcd" ? "Usage of etcd's keys" : space === "redis" ? `Usage of Redis ${database}` : "Usage";
  return [heading(title), prefixForm(page), listing];
}

function groupOf(group, shownSpace, shownPrefix) {
  const { space, database } = group;
  const prefix = field(group, "prefix");
  if (space === "queue") return [muted("queue "), prefix && name(prefix)];
  if (space === shownSpace && prefix === shownPrefix) return muted("keys without a longer prefix");
  const label = space === shownSpace ? "" : space === "redis" ? `Redis ${database} ` : `${space} `;
  return usageLink([label, prefix && name(prefix)], space, prefix, database);
}
