// What the pages of policies, caches and experiments share: a table of named documents.

import { get } from "./api.js";
import { fromText } from "./bytes.js";
import { h, patch } from "./dom.js";
import { poll } from "./live.js";
import { address, name, pager, table } from "./parts.js";

const EVERY_MS = 10_000;
const ROWS_MAX = 25;

/** Lists the documents at `path`. `cells(document, name, signal)` gives the columns after the name, which
    links to the stored document below `keyPrefix`. */
export function documentTable(page, { path, keyPrefix, columns, cells, nothing }) {
  const listing = h("section.card");
  poll(page, EVERY_MS, async (signal) => {
    const [found] = Object.values(await get(path, {}, signal));
    const all = new Map(Object.entries(found).map(([text, document]) => [fromText(text), document]));
    const names = [...all.keys()].filter((each) => each >= (page.query.start ?? "")).sort();
    const row = async (each) => [
      h("a", { href: address("key", { key: keyPrefix + each }) }, name(each)),
      ...(await cells(all.get(each) ?? {}, each, signal)),
    ];
    const rows = await Promise.all(names.slice(0, ROWS_MAX).map(row));
    patch(listing, table(["Name", ...columns], rows, nothing), pager(page, names[ROWS_MAX]));
  });
  return listing;
}
