// The page "Gateway tokens". The store has only the hashes of their secrets.

import { get, operate, parse, request } from "./api.js";
import { field } from "./bytes.js";
import { h, patch } from "./dom.js";
import { poll } from "./live.js";
import { address, badge, brief, button, confirm, go, heading, list, muted, name, pager, table } from "./parts.js";

const EVERY_MS = 10_000;
const ROWS_MAX = 50;
const [RECORDS, NAMES] = ["_gateway/tokens/", "_gateway/names/"];
const ID_CHARACTERS = 16;

export function tokens(page) {
  const listing = h("section.card");
  poll(page, EVERY_MS, async (signal) => {
    const found = await get("v1/kv", { prefix: RECORDS, start: page.query.start, limit: ROWS_MAX }, signal);
    const hashes = found.items.map((item) => field(item, "key").slice(RECORDS.length));
    const ops = hashes.map((hash) => ({ op: "get", key_b64: btoa(NAMES + hash) }));
    const names = ops.length ? (await request("POST", "v1/batch", { body: { ops }, signal })).results : [];
    const rows = found.items.map((item, at) => rowOf(page, hashes[at], item, names[at].value));
    const nothing = ["No tokens. ", h("code", "kvctl gateway token create"), " makes one."];
    const next = found.next && `${RECORDS}${hashes.at(-1)}\0`;
    patch(
      listing,
      table(["Id", "Name", "Routes", "Rate limit", "Expires", "#Action"], rows, nothing),
      pager(page, next),
    );
  });
  return [heading("Gateway tokens"), listing];
}

function rowOf(page, hash, item, holder) {
  const id = () => name(hash.slice(0, ID_CHARACTERS));
  const revoke = () =>
    confirm(
      "Revoke token",
      ["Revoke ", id(), holder && [" of ", brief(holder)], "? Gateways reject it within a second."],
      "Revoke",
      async () => {
        await operate("delete", RECORDS + hash);
        await operate("delete", NAMES + hash);
        go(page.name, page.query);
      },
    );
  const link = h("a", { href: address("key", { key: RECORDS + hash }) }, id());
  return [link, brief(holder), ...termsOf(item), button("Revoke", revoke, "link")];
}

function termsOf(item) {
  try {
    const record = parse(item.value);
    const hasExpired = Date.parse(record.expires_at) < Date.now();
    return [
      list(record.allowed_routes),
      record.rate_limit === null ? muted("none") : brief(`${record.rate_limit} / ${record.period}`),
      record.expires_at ? [brief(record.expires_at), " ", hasExpired && badge("bad", "expired")] : muted("never"),
    ];
  } catch {
    return [badge("bad", "not a token's record"), "", ""];
  }
}
