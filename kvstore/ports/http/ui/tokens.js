// The page "Gateway tokens". The store has only the hashes of their secrets.

import { get, operate, parse, request } from "./api.js";
import { field } from "./bytes.js";
import { command } from "./commands.js";
import { h, patch } from "./dom.js";
import { isLimited, scopesOf } from "./grants.js";
import { refreshed, whyEmpty } from "./lists.js";
import { address, badge, brief, button, confirm, heading, list, muted, name, pager, table } from "./parts.js";

const EVERY_MS = 10_000;
const ROWS_MAX = 50;
export const RECORDS = "_gateway/tokens/";
const NAMES = "_gateway/names/";
export const REVOKED = "_gateway/revoked/";
export const ID_CHARACTERS = 16;

export function tokens(page) {
  const listing = h("section.card");
  const refresh = refreshed(page, EVERY_MS, async (signal) => {
    const found = await get("v1/kv", { prefix: RECORDS, start: page.query.start, limit: ROWS_MAX }, signal);
    const hashes = found.items.map((item) => field(item, "key").slice(RECORDS.length));
    const ops = hashes.map((hash) => ({ op: "get", key_b64: btoa(NAMES + hash) }));
    const names = ops.length ? (await request("POST", "v1/batch", { body: { ops }, signal })).results : [];
    const rows = found.items.map((item, at) => rowOf(hashes[at], item, names[at], refresh));
    const none = ["No tokens. ", command("kvctl gateway token create"), " makes one."];
    const next = found.next && `${RECORDS}${hashes.at(-1)}\0`;
    const columns = ["Id", "Name", "Routes", "Rate limit", "Tier", "Expires", "#Action"];
    patch(listing, table(columns, rows, whyEmpty(page, next, "token", none)), pager(page, next));
  });
  return [heading("Gateway tokens"), listing];
}

function rowOf(hash, item, { status, value: holder }, refresh) {
  const id = () => name(hash.slice(0, ID_CHARACTERS));
  const revoke = () =>
    confirm(
      "Revoke token",
      ["Revoke ", id(), holder && [" of ", brief(holder)], "? Gateways reject it within a second."],
      "Revoke",
      async () => {
        // A full store still accepts deletes, and the token must end in any case.
        const refusal = await operate("put", REVOKED + hash, { value: "" }).then(
          () => null,
          (error) => (error.status === 507 ? error : Promise.reject(error)),
        );
        await operate("delete", RECORDS + hash);
        await operate("delete", NAMES + hash);
        await refresh();
        return refusal && h("p", "Revoked. But the store is full, so an import can bring the token back.");
      },
    );
  const link = h("a", { href: address("key", { key: RECORDS + hash }) }, id());
  const mayTry = !isLimited() || scopesOf("limit").length > 0;
  const actions = [
    mayTry && h("a", { href: address("policies", { key: hash.slice(0, ID_CHARACTERS) }) }, "Try"),
    !isLimited() && [" · ", button("Revoke", revoke, "link")],
  ];
  return [link, [200, 404].includes(status) ? brief(holder) : badge("warning", "no answer"), ...termsOf(item), actions];
}

function termsOf(item) {
  try {
    const record = parse(item.value);
    const hasExpired = Date.parse(record.expires_at) < Date.now();
    return [
      list(record.allowed_routes),
      record.rate_limit === null ? muted("none") : brief(`${record.rate_limit} / ${record.period}`),
      brief(record.tier),
      record.expires_at ? [brief(record.expires_at), " ", hasExpired && badge("bad", "expired")] : muted("never"),
    ];
  } catch {
    return [badge("bad", "not a token's record"), "", "", ""];
  }
}
