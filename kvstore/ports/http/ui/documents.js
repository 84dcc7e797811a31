// What the pages of policies, caches and experiments share: a table of named documents, and the page of one.

import { exchange, get, segment } from "./api.js";
import { fromText } from "./bytes.js";
import { h, patch } from "./dom.js";
import { refreshed, whyEmpty } from "./lists.js";
import { poll } from "./live.js";
import { address, heading, name, pager, table, unfolding } from "./parts.js";
import { viewer } from "./value.js";

const EVERY_MS = 10_000;
const ROWS_MAX = 25;

/** Lists the documents at `path`. `cells(document, name, signal)` gives the columns after the name, which links to
    `documentPage`. Returns the `listing`, and `refresh()`. */
export function documentTable(page, { path, noun, columns, cells, none }) {
  const listing = h("section.card");
  const refresh = refreshed(page, EVERY_MS, async (signal) => {
    const [found] = Object.values(await get(path, {}, signal));
    const all = new Map(Object.entries(found).map(([text, document]) => [fromText(text), document]));
    const names = [...all.keys()].filter((each) => each >= (page.query.start ?? "")).sort();
    const row = async (each) => [
      h("a", { href: address(page.name, { name: each }) }, name(each)),
      ...(await cells(all.get(each) ?? {}, each, signal)),
    ];
    const rows = await Promise.all(names.slice(0, ROWS_MAX).map(row));
    patch(listing, table(["Name", ...columns], rows, whyEmpty(page, null, noun, none)), pager(page, names[ROWS_MAX]));
  });
  return { listing, refresh };
}

/** Shows the document that the page's `name` gives as it was written. Its key may hold another form. */
export function documentPage(page, path, title) {
  const [content, { element, show }] = [h("section.card", { hidden: true }), viewer()];
  content.append(element);
  poll(page, EVERY_MS, async (signal) => {
    const { json } = await exchange("GET", `${path}/${segment(page.query.name)}`, { signal }).catch((error) => {
      if (error.status === 404) content.hidden = true;
      throw error;
    });
    show(fromText(json));
    content.hidden = false;
  });
  return [heading([`${title} `, unfolding(page.query.name)]), content];
}
