// The page "Keys", for the store's and etcd's: those with a prefix, page by page, and their changes as they happen.

import { get } from "./api.js";
import { field } from "./bytes.js";
import { removeFolder } from "./deletions.js";
import { h, patch } from "./dom.js";
import { edit } from "./editor.js";
import { clock, size } from "./format.js";
import { may, mayChange, mayCreate, ownPrefixes } from "./grants.js";
import { ROWS_MAX, listed, readPreviews, searched, startBefore } from "./listing.js";
import { follow, once } from "./live.js";
import * as parts from "./parts.js";
import { keysHeading, searchForm, trail } from "./places.js";
import { baseOf, folderOf, ownName } from "./spaces.js";
import { preview } from "./value.js";

const { address, badge, button, card, muted, name } = parts;
const CHANGES_MAX = 20;
const TONES = { put: "accent", delete: "bad", expire: "quiet" };

export function keys(page) {
  const { prefix = "", flat = "", find = "" } = page.query;
  const isEtcd = Boolean(baseOf(prefix));
  // A user who may not read all of the prefix gets those parts of it that the grants cover.
  const own = may("read", prefix) ? [] : ownPrefixes("read", baseOf(prefix)).filter((each) => each.startsWith(prefix));
  const listing = h("div");
  const isBrowsing = !find && !own.length;
  const deleted = h("p", h("a", { href: address("key", { key: prefix }) }, "Look for a deleted key of this name"));
  const content = [trail(prefix, flat), listing, isBrowsing && ownName(prefix) && deleted];
  const list = h("section.card", { "aria-label": "Keys" }, content);
  if (find) search(page, own.length ? own : [prefix], listing);
  else if (own.length) patch(listing, ownTable(page, own));
  const isFolder = isBrowsing && prefix.endsWith("/") && mayChange(prefix);
  return [
    keysHeading(
      isEtcd ? "etcd" : "Store",
      isFolder && button("Delete folder", () => removeFolder(prefix)),
      mayCreate(prefix) && button("New key", () => edit(prefix, null, (key) => parts.go("key", { key })), "primary"),
    ),
    searchForm(
      page,
      isBrowsing &&
        h("a.button", { href: address("keys", { prefix, flat: flat ? "" : "1" }) }, flat ? "Group by /" : "Flat list"),
    ),
    isBrowsing ? h("div.split", list, browse(page, listing)) : list,
  ];
}

/** Keeps `listing` up to date, and returns the card with the changes. */
function browse(page, listing) {
  const { prefix = "", start = "", flat = "" } = page.query;
  const [state, feed, changes, previews] = [h("div.corner"), h("ol.changes"), [], new Map()];
  const previous = () => startBefore(prefix, start, flat, page.signal);
  let shown = null;
  const draw = () =>
    patch(
      listing,
      keyTable(page, shown.rows, previews, whyEmpty(prefix, start)),
      shown.isWhole && parts.pager(page, shown.next, { previous }),
    );
  // How many changes have concerned this page, and how many of them `shown` includes.
  let [changeCount, shownCount] = [0, -1];
  const load = async (signal) => {
    const [isFirst, countAtStart] = [!shown, changeCount];
    for await (const part of listed(prefix, start, flat, signal)) {
      if (isFirst || part.isWhole) draw((shown = part));
    }
    await readPreviews(previews, shown.rows, signal);
    draw();
    shownCount = countAtStart;
  };
  const onChange = (event) => {
    const key = field(event, "key");
    changes.unshift({ key, type: event.type, at: new Date() });
    changes.splice(CHANGES_MAX);
    patch(
      feed,
      changes.map((each) =>
        h("li", badge(TONES[each.type], each.type), parts.keyLink(each.key, 40), muted(clock(each.at))),
      ),
      changes.length === CHANGES_MAX && h("li.end", muted(`These are the newest ${CHANGES_MAX}.`)),
    );
    if (shown?.isWhole && concerns(event.type, key)) changeCount++;
    return shownCount !== changeCount;
  };
  const concerns = (type, key) => {
    const isInKnownFolder = type === "put" && shown.rows.some((row) => !row.item && key.startsWith(row.key));
    return key >= start && (shown.next === null || key < shown.next) && !isInKnownFolder;
  };
  const probe = (signal) => get("v1/kv", { prefix, limit: 1, keys_only: 1 }, signal);
  follow(page, { prefix }, { load, probe, onChange, onState: (now) => patch(state, parts.watchState(now)) });
  return card("Changes", state, feed);
}

function whyEmpty(prefix, start) {
  if (start) return "There are no more keys.";
  if (!ownName(prefix)) return "There are no keys yet.";
  return ["No key begins with ", name(ownName(prefix)), "."];
}

/** A search is too expensive to repeat after each change, so it runs once. */
function search(page, prefixes, listing) {
  const { prefix = "", start = "", find } = page.query;
  const previews = new Map();
  // The folder's own name would match every key, unless the text is a path.
  const skipped = (find.includes("/") ? baseOf(prefix) : folderOf(prefix)).length;
  once(page, async (signal) => {
    for await (const part of searched(prefixes, skipped, find, start, signal)) {
      if (part.isWhole) await readPreviews(previews, part.rows, signal);
      const table = part.rows.length > 0 && keyTable(page, part.rows, previews);
      patch(listing, parts.searchResult(page, table, { ...part, isFull: part.rows.length === ROWS_MAX }));
    }
  });
}

function ownTable(page, prefixes) {
  const rest = prefixes.filter((each) => each >= (page.query.start ?? ""));
  const cells = (prefix) => [
    h("a.folder", { href: address("keys", { prefix }) }, name(ownName(prefix))),
    may("write", prefix) ? "read and write" : "read",
  ];
  const rows = rest.slice(0, ROWS_MAX).map(cells);
  return [parts.table(["Your prefixes", "#You may"], rows, "There are no more prefixes."), parts.pager(page, rest[ROWS_MAX])];
}

function keyTable(page, rows, previews, nothing) {
  const rest = (key) => name(key.slice(folderOf(page.query.prefix ?? "").length) || ownName(key), 52);
  const cells = ({ key, item }) =>
    item
      ? [
          h("a.file", { href: address("key", { key }) }, rest(key)),
          previews.has(key) && preview(previews.get(key)),
          previews.has(key) && size(previews.get(key).size),
          [parts.countdown(item), item.lease && [item.expiresAt && ", ", "lease ", parts.leaseLink(item.lease)]],
        ]
      : [h("a.folder", { href: address("keys", { prefix: key }) }, rest(key)), "", "", ""];
  return parts.table(["Key", "Value", "#Size", "#Expires"], rows.map(cells), nothing);
}
