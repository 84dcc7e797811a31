// The keys of a Redis database, and the page of one of them. Both only read.

import { get } from "./api.js";
import { field } from "./bytes.js";
import { h, patch } from "./dom.js";
import { count, duration, plural, size } from "./format.js";
import { isLimited, scopesOf } from "./grants.js";
import { once, poll } from "./live.js";
import * as parts from "./parts.js";
import { keysHeading, searchForm } from "./places.js";
import { preview, viewer } from "./value.js";

const { address, badge, card, muted, name, table } = parts;
const EVERY_MS = 10_000;
const ROWS_MIN = 50;
/** The node compares 1,000 names in each. */
const SEARCH_REQUESTS_MAX = 100;
const DATABASES = Array.from({ length: 16 }, (_, number) => `${number}`);
/** For each type of collection: what it counts, and its columns. */
const COLLECTIONS = {
  hash: ["field", ["Field", "Value"]],
  list: ["element", ["Index", "Value"]],
  set: ["member", ["Member"]],
  zset: ["member", ["Member", "#Score"]],
  stream: ["entry", ["Id", "Fields"]],
};

function databaseOf(page) {
  const { database = "0" } = page.query;
  if (!DATABASES.includes(database)) throw new Error("Redis' databases have the numbers 0 to 15.");
  return database;
}

const sizeOf = (item) => (item.type === "string" ? size(item.size) : plural(item.size, COLLECTIONS[item.type][0]));

export function redis(page) {
  const [database, listing] = [databaseOf(page), h("div")];
  const { prefix = "", find = "", start = null } = page.query;
  const literal = (bytes) => bytes.replace(/[*?[\]\\]/g, "\\$&");
  const anyCase = literal(find).replace(/[a-z]/gi, (letter) => `[${letter.toLowerCase()}${letter.toUpperCase()}]`);
  const match = `${literal(prefix)}*${find && `${anyCase}*`}`;
  const load = async (signal) => {
    const items = [];
    for (let [next, asked, isWhole] = [start, 1, false]; !isWhole; asked++) {
      const found = await get(`v1/redis/${database}/keys`, { match, cursor: next }, signal);
      items.push(...found.items);
      next = found.next;
      const isFull = match === "*" || items.length >= ROWS_MIN;
      isWhole = next === null || isFull || asked === SEARCH_REQUESTS_MAX;
      const rows = keyTable(database, items);
      if (match === "*") patch(listing, rows, parts.pager(page, next));
      else patch(listing, parts.searchResult(page, items.length > 0 && rows, { next, isWhole, isFull }));
    }
  };
  if (match === "*") poll(page, EVERY_MS, load);
  else once(page, load);
  const href = (each) => address("redis", { database: each, prefix, find });
  const tab = (each) => h("a", { href: href(each), "aria-current": each === database && "true" }, each);
  const own = DATABASES.filter((each) => !isLimited() || scopesOf("redis").includes(each));
  const databases = own.length > 0 && h("p.databases", muted("Database"), own.map(tab));
  return [
    keysHeading("Redis"),
    searchForm(page),
    h("section.card", { "aria-label": "Keys" }, databases, listing),
    h("p.muted", "Redis keeps its keys in no order, so each page is sorted by itself. Only its clients change them."),
  ];
}

function keyTable(database, items) {
  const cells = ([key, item]) => [
    h("a.file", { href: address("redisKey", { database, key }) }, key ? name(key, 52) : muted("the empty name")),
    badge("quiet", item.type),
    item.type === "string" && preview(item),
    sizeOf(item),
    item.ttl_ms !== null && duration(item.ttl_ms),
  ];
  const sorted = items.map((item) => [field(item, "key"), item]).sort(([a], [b]) => (a < b ? -1 : 1));
  return table(["Key", "Type", "Value", "#Size", "#Expires"], sorted.map(cells), "This database has no keys.");
}

export function redisKey(page) {
  const database = databaseOf(page);
  const { key = "", start = null } = page.query;
  const [content, details, value] = [h("div"), h("div"), viewer()];
  poll(page, EVERY_MS, async (signal) => {
    const item = await get(`v1/redis/${database}/value`, { key, cursor: start }, signal).catch((error) => {
      if (error.code !== "key-not-found") throw error;
    });
    const facts = item && { Type: item.type, Size: sizeOf(item), "Time to live": duration(item.ttl_ms) };
    patch(details, item && parts.facts(facts));
    value.element.hidden = item?.type !== "string";
    if (!item) return patch(content, parts.empty("This key does not exist."));
    if (item.type !== "string") return patch(content, memberTable(item, Number(start)), parts.pager(page, item.next));
    const bytes = field(item, "value");
    const cut = `The console has only the first ${size(bytes.length)} of ${size(item.size)}, also for a download.`;
    patch(content, bytes.length < item.size && h("p.notice.warning", cut));
    value.show(bytes);
  });
  const back = h("p.trail", h("a", { href: address("redis", { database }) }, `Redis' database ${database}`));
  return [
    h("div", back, parts.heading(parts.unfolding(key))),
    h("div.split", card("Value", content, value.element), card("Details", details)),
  ];
}

function memberTable({ type, members }, firstIndex) {
  const text = (part) => {
    const bytes = field(part, "value");
    return [parts.unfolding(bytes), bytes.length < part.size && muted(` … of ${size(part.size)}`)];
  };
  const entry = ({ parts: [id, ...words], part_count: all }) => {
    const pair = (word, at) => at % 2 === 0 && h("li", muted(text(word), " "), text(words[at + 1]));
    const leftOut = (all - 1 - words.length) / 2;
    return [text(id), h("ul", words.map(pair), leftOut > 0 && h("li.muted", `and ${count(leftOut)} more`))];
  };
  const cells = (member, at) =>
    type === "stream" ? entry(member) : [...(type === "list" ? [firstIndex + at] : []), ...member.parts.map(text)];
  return table(COLLECTIONS[type][1], members.map(cells), "There is nothing on this page.");
}
