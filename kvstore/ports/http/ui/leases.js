// The page "Leases", and the page of one lease.

import { get, request, segment } from "./api.js";
import { field, fromText } from "./bytes.js";
import { h, patch } from "./dom.js";
import { duration } from "./format.js";
import { poll } from "./live.js";
import * as parts from "./parts.js";

const { card, heading, table } = parts;
const EVERY_MS = 5000;
const ROWS_MAX = 100;

const remaining = (each) =>
  h("span.meter", h("progress", { value: each.remaining_ms, max: each.ttl_ms }), duration(each.remaining_ms));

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
    const nothing = ["No leases. ", h("code", "kvctl lease grant"), " makes one."];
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
  return [heading("Leases"), parts.form("bar", search, ({ id }) => parts.go("lease", { id: fromText(id) })), listing];
}

export function lease(page) {
  const { id = "" } = page.query;
  const path = `v1/leases/${segment(id)}`;
  const content = h("div.split");
  poll(page, EVERY_MS, async (signal) => {
    const found = await get(path, { limit: ROWS_MAX }, signal).catch((error) => {
      if (error.status === 404) patch(content);
      throw error;
    });
    const rows = found.keys.map((each) => [
      parts.keyLink(typeof each === "string" ? fromText(each) : field(each, "key")),
    ]);
    patch(
      content,
      card(
        "Keys",
        table(["Key"], rows, "No key is attached."),
        found.more && h("p.muted", `These are the first ${ROWS_MAX}.`),
      ),
      card("Details", parts.facts({ "Time to live": duration(found.ttl_ms), Remaining: remaining(found) })),
    );
  });
  const revoke = () =>
    parts.confirm("Revoke lease", ["Revoke ", parts.name(id), " and delete all its keys?"], "Revoke", async () => {
      await request("DELETE", path);
      parts.go("leases");
    });
  return [heading(["Lease ", parts.unfolding(id)], parts.button("Revoke", revoke)), content];
}
