// The keys of a Redis database, and the page of one of them. Both only read.

import { get, readKeys, withExpiry } from "./api.js";
import { field } from "./bytes.js";
import { h, patch } from "./dom.js";
import { plural, size } from "./format.js";
import { isLimited, scopesOf } from "./grants.js";
import { once, poll } from "./live.js";
import * as parts from "./parts.js";
import { keysHeading, searchForm } from "./places.js";
import { inline, preview, viewer } from "./value.js";

const { address, andMore, badge, button, card, countdown, muted, name, table } = parts;
const EVERY_MS = 10_000;
const ROWS_MIN = 50;
/** The node compares 1,000 names in each. */
const SEARCH_REQUESTS_MAX = 100;
/** A longer string of a member gets a viewer of its own. */
const INLINE_BYTES_MAX = 200;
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
  const match = `${prefix.replace(/[*?[\]\\]/g, "\\$&")}*`;
  const isSearch = Boolean(prefix || find);
  const nothing = start ? "There are no more keys." : "This database has no keys.";
  const load = async (signal) => {
    const items = [];
    for (let [next, asked, isWhole] = [start, 1, false]; !isWhole; asked++) {
      const found = await readKeys(`v1/redis/${database}/keys`, { match, find: find || null, cursor: next }, signal);
      items.push(...found.items);
      next = found.next;
      const isFull = items.length >= (isSearch ? ROWS_MIN : 1);
      isWhole = next === null || isFull || asked === SEARCH_REQUESTS_MAX;
      const rows = keyTable(database, items, next ? "The keys of this page have expired." : nothing);
      if (isSearch) patch(listing, parts.searchResult(page, items.length > 0 && rows, { next, isWhole, isFull }));
      else if (isWhole) patch(listing, rows, parts.pager(page, next));
    }
  };
  if (isSearch) once(page, load);
  else poll(page, EVERY_MS, load);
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

function keyTable(database, items, nothing) {
  const cells = ([key, item]) => [
    h("a.file", { href: address("redisKey", { database, key }) }, key ? name(key, 52) : muted("the empty name")),
    badge("quiet", item.type),
    item.type === "string" && preview(item),
    sizeOf(item),
    countdown(item),
  ];
  const sorted = items.map((item) => [field(item, "key"), item]).sort(([a], [b]) => (a < b ? -1 : 1));
  return table(["Key", "Type", "Value", "#Size", "#Expires"], sorted.map(cells), nothing);
}

export function redisKey(page) {
  const database = databaseOf(page);
  const { key = "", start = null } = page.query;
  const [content, details, value] = [h("div"), h("div"), viewer()];
  const read = async (member, signal) => {
    const askedAt = Date.now();
    try {
      return withExpiry(await get(`v1/redis/${database}/value`, { key, cursor: start, member }, signal), askedAt);
    } catch (error) {
      if (error.code !== "key-not-found") throw error;
    }
  };
  const open = (member, at) =>
    read(at, page.signal).then(
      (item) => showWhole(member, item),
      (error) => page.signal.aborted || page.report(error),
    );
  poll(page, EVERY_MS, async (signal) => {
    const item = await read(null, signal);
    const facts = item && { Type: item.type, Size: sizeOf(item), "Time to live": countdown(item) ?? muted("–") };
    patch(details, item && parts.facts(facts));
    value.element.hidden = item?.type !== "string";
    if (!item) return patch(content, parts.empty("This key does not exist."));
    if (item.type !== "string") return patch(content, memberTable(item, start, open), parts.pager(page, item.next));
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

/** `open(member, index)` shows the whole of a member that the page has cut. */
function memberTable({ type, members, next }, start, open) {
  const cells = (member, at) => {
    const [first, ...rest] = member.parts.map(inline);
    const all = type === "stream" ? [first, fieldList(rest, member)] : [first, ...rest];
    const isCut = member.parts.length < member.part_count || member.parts.some(isCutPart);
    const more = isCut && h("p", button("Show all", () => open(member, at), "link"));
    return [...(type === "list" ? [Number(start) + at] : []), ...all.slice(0, -1), [all.at(-1), more]];
  };
  const [noun, columns] = COLLECTIONS[type];
  return table(columns, members.map(cells), `There is no ${start && !next ? "further " : ""}${noun} on this page.`);
}

const isCutPart = (part) => field(part, "value").length < part.size;

/** The fields of a stream's entry. `words` shows their names and values in turn. */
function fieldList(words, member) {
  const pair = (word, at) => at % 2 === 0 && h("li", muted(word, " "), words[at + 1]);
  const leftOut = andMore((member.part_count - member.parts.length) / 2);
  return h("ul", words.map(pair), leftOut && h("li", leftOut));
}

/** The node finds a member by its place on the page, which another may have taken since `cut` was read. */
function showWhole(cut, item) {
  const member = item?.members[0];
  const isSame = Boolean(member?.digest) && member.digest === cut.digest;
  const content = isSame ? wholeMember(item.type, member) : h("p.notice.warning", "The key has changed meanwhile.");
  const title = isSame ? `The whole ${COLLECTIONS[item.type][0]}` : "Not found";
  parts.dialog(title, h("div.stack.whole", content, h("div.actions", parts.closer("Close"))));
}

function wholeMember(type, member) {
  const shown = member.parts.map((part) => {
    if (part.size <= INLINE_BYTES_MAX) return inline(part);
    const { element, show } = viewer();
    show(field(part, "value"));
    return element;
  });
  const contents = type === "stream" ? [shown[0], fieldList(shown.slice(1), member)] : shown;
  const titles = COLLECTIONS[type][1].slice(-contents.length);
  return contents.map((each, at) => h("div", h("p.muted", titles[at].replace("#", "")), each));
}
