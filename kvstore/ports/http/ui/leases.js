// The page "Leases", and the page of one lease.

import { get, request, segment } from "./api.js";
import { field, fromText } from "./bytes.js";
import { command } from "./commands.js";
import { h, patch } from "./dom.js";
import { duration } from "./format.js";
import { isLimited, mayChange } from "./grants.js";
import { left, whyEmpty } from "./lists.js";
import { poll } from "./live.js";
import * as parts from "./parts.js";

const { card, heading, table } = parts;
const EVERY_MS = 5000;
const ROWS_MAX = 100;

const remaining = (each) =>
  h("span.meter", h("progress", { value: each.remaining_ms, max: each.ttl_ms }), left(each.remaining_ms));

export function leases(page) {
  const listing = h("section.card");
  poll(page, EVERY_MS, async (signal) => {
    const found = await get("v1/leases", { limit: ROWS_MAX, cursor: page.query.start }, signal);
    const rows = found.leases.map((each) => [
      parts.leaseLink(each.lease),
      parts.brief(each.owner),
      duration(each.ttl_ms),
      remaining(each),
    ]);
    const none = ["No leases. ", command("kvctl lease grant 1m"), " makes one."];
    const nothing = whyEmpty(page, found.next, "lease", none);
    patch(
      listing,
      table(["Lease", "Owner", "#Time to live", "#Remaining"], rows, nothing),
      parts.pager(page, found.next),
    );
  });
  const search = [
    parts.input("Lease", { name: "id", required: true, placeholder: "Press / to type an id" }),
    h("button", "Show"),
  ];
  const form = parts.form("bar", search, ({ id }) => parts.go("lease", { id: fromText(id.trim()) }));
  return [heading("Leases"), form, listing];
}

export function lease(page) {
  const { id = "" } = page.query;
  const path = `v1/leases/${segment(id)}`;
  const [content, action] = [h("div.split"), h("div")];
  poll(page, EVERY_MS, async (signal) => {
    const found = await get(path, { limit: ROWS_MAX }, signal).catch((error) => {
      if ([403, 404].includes(error.status)) [content, action].forEach((each) => patch(each));
      throw error;
    });
    const keys = found.keys.map((each) => (typeof each === "string" ? fromText(each) : field(each, "key")));
    const rows = keys.map((key) => [parts.keyLink(key)]);
    // Only its owner or an administrator can read a lease. Revoking it also needs the right to delete its keys.
    patch(action, (!isLimited() || keys.every(mayChange)) && parts.button("Revoke", revoke));
    patch(
      content,
      card(
        "Keys",
        table(["Key"], rows, isLimited() ? "No key that you may read is attached." : "No key is attached."),
        found.more && h("p.muted", `These are the first ${ROWS_MAX}.`),
      ),
      card("Details", parts.facts({ "Time to live": duration(found.ttl_ms), Remaining: remaining(found) })),
    );
  });
  const revoke = () =>
    parts.confirm("Revoke lease", ["Revoke ", parts.name(id), " and delete all its keys?"], "Revoke", async () => {
      try {
        await request("DELETE", path);
      } catch (error) {
        if (error.status === 404) return "The lease was already gone.";
        throw error;
      }
      // Few tokens may list the leases.
      parts.go(isLimited() ? "keys" : "leases");
    });
  return [heading(["Lease ", parts.unfolding(id)], action), content];
}
