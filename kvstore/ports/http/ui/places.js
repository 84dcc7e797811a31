// The ways between the store's keys, etcd's and Redis', and between their folders.

import { escaped, unescaped } from "./bytes.js";
import { h } from "./dom.js";
import { ownPrefixes, scopesOf } from "./grants.js";
import { address, andMore, form, go, input, name } from "./parts.js";
import { ETCD, baseOf, ownName } from "./spaces.js";

const TRAIL_FOLDERS_MAX = 6;
const OFFERS_MAX = 20;
/** The page and the title for each grant that has no scope. */
const FEATURES = {
  limit: ["policies", "Rate limits"],
  experiment: ["experiments", "Experiments"],
  gateway: ["tokens", "Gateway tokens"],
};

/** A heading with a tab for each key space. `current` is the title of the one on show. */
export function keysHeading(current, ...actions) {
  const hrefs = {
    Store: address("keys"),
    etcd: address("keys", { prefix: ETCD }),
    Redis: address("redis", { database: scopesOf("redis")[0] }),
  };
  const tab = ([title, href]) => h("a", { href, "aria-current": title === current && "true" }, title);
  return h("header.heading", h("h1", "Keys"), h("div.tabs", Object.entries(hrefs).map(tab)), h("div.actions", actions));
}

/** Links to the folders in which `path` lies. Of a deep path it has the first and the last ones. */
export function trail(path, flat) {
  const base = baseOf(path);
  const folders = ownName(path).match(/[^/]*\/|[^/]+/g) ?? [];
  const link = (text, prefix) => h("a", { href: address("keys", { prefix, flat }) }, text);
  const firstOfLast = Math.max(2, folders.length - TRAIL_FOLDERS_MAX + 2);
  const folder = (each, at) =>
    (at < 2 || at >= firstOfLast - 1) &&
    link(at < 2 || at >= firstOfLast ? name(each, 40) : "…", base + folders.slice(0, at + 1).join(""));
  return h("p.trail", link(base ? "All keys of etcd" : "All keys", base), folders.map(folder));
}

/** Narrows a page of keys to those with a prefix, and to those that contain a text after it. */
export function searchForm(page, ...more) {
  const { prefix = "", find = "", start: _, ...rest } = page.query;
  const content = [
    input("Prefix", { name: "prefix", value: escaped(ownName(prefix)), placeholder: "Press / to type" }),
    input("Search", { name: "find", value: escaped(find), placeholder: "Part of a name", maxlength: 200 }),
    h("button", "Show"),
    more,
  ];
  return form("bar", content, (fields) =>
    go(page.name, { ...rest, prefix: baseOf(prefix) + unescaped(fields.prefix), find: unescaped(fields.find.trim()) }),
  );
}

/** After a refusal: links to what the user may see. */
export function offers() {
  const link = (page, query, ...text) => h("li", h("a", { href: address(page, query) }, text));
  const keys = (title) => (prefix) => link("keys", { prefix }, title, ownName(prefix) && [" ", name(ownName(prefix))]);
  const cut = (all) =>
    all.length > OFFERS_MAX ? [...all.slice(0, OFFERS_MAX), h("li", andMore(all.length - OFFERS_MAX))] : all;
  const links = [
    ownPrefixes("read", "").map(keys("Keys")),
    ownPrefixes("read", ETCD).map(keys("etcd's keys")),
    scopesOf("redis").map((database) => link("redis", { database }, `Redis' database ${database}`)),
    scopesOf("lock").map((prefix) => link("locks", { prefix }, "Locks", prefix && [" ", name(prefix)])),
    scopesOf("queue").map((prefix) => link("queues", { prefix }, "Queues", prefix && [" ", name(prefix)])),
    Object.entries(FEATURES).map(([kind, [page, title]]) => scopesOf(kind).map(() => link(page, {}, title))),
  ].flatMap((group) => cut(group.flat()));
  return links.length > 0 && h("section.card", h("h2", "Your token may see"), h("ul.offers", links));
}
