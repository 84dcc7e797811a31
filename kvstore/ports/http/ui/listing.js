// Reads one page of a list of keys: by folders, flat, or as the result of a search. And the beginnings of the values.

import { readKeys, request } from "./api.js";
import { field, prefixEnd, toText } from "./bytes.js";

export const ROWS_MAX = 50;
const SCAN_ITEMS = 100;
/** A search reads only names. It stops after this many scans, until the user asks for more. */
const SEARCH_SCANS_MAX = 100;
const SEARCH_ITEMS = 1000;
const PREVIEW_BYTES = 200;
/** The node reads each value whole before it cuts it. */
const PREVIEWS_AT_ONCE = 17;

const scan = (prefix, range, limit, signal) =>
  readKeys("v1/kv", { prefix, ...range, limit, keys_only: 1, with_ttl: 1 }, signal);

/** Unless the list is flat, all keys of a folder make one row, without `item`. */
function rowOf(item, prefix, isFlat) {
  const key = field(item, "key");
  const slash = isFlat ? -1 : key.indexOf("/", prefix.length);
  return slash < 0 ? { key, item } : { key: key.slice(0, slash + 1) };
}

/** Yields the page after each scan. A scan skips the rest of a large folder, so a page takes at most one for each
    row, and one to learn whether there is a next page. */
export async function* listed(prefix, start, isFlat, signal) {
  const rows = [];
  for (let next = start; ; ) {
    const found = await scan(prefix, { start: next || null }, SCAN_ITEMS, signal);
    for (const row of found.items.map((item) => rowOf(item, prefix, isFlat))) {
      if (row.key === rows.at(-1)?.key) continue;
      if (rows.length === ROWS_MAX) return yield { rows, next, isWhole: true };
      rows.push(row);
      next = row.item ? `${row.key}\0` : prefixEnd(row.key);
    }
    if (found.next === null) return yield { rows, next: null, isWhole: true };
    yield { rows, next, isWhole: false };
  }
}

/** The start of the page that ends before `end`. That of the first page is empty. */
export async function startBefore(prefix, end, isFlat, signal) {
  for (let [start, count] = [end, 0]; ; ) {
    const found = await scan(prefix, { end: start, order: "desc" }, SCAN_ITEMS, signal);
    for (const { key } of found.items.map((item) => rowOf(item, prefix, isFlat))) {
      if (key === start) continue;
      if (count++ === ROWS_MAX) return start;
      start = key;
    }
    if (found.next === null) return "";
  }
}

/** Without case. Turkish has an i with and without a dot, and Greek a second sigma for the end of a word. */
const lower = (bytes) => (toText(bytes) ?? bytes).toLowerCase().replace(/i\u0307|ı/g, "i").replaceAll("ς", "σ");

/** Like `listed`, for the keys below any of the sorted `prefixes` that contain `find` after their first `skipped`
    bytes, in upper or lower case. `searched` counts the names that it has read. */
export async function* searched(prefixes, skipped, find, start, signal) {
  const [rows, wanted] = [[], lower(find)];
  let [next, scans, count] = [start, 0, 0];
  for (const prefix of prefixes.filter((each) => each >= start || start.startsWith(each))) {
    for (let hasMore = true; hasMore; ) {
      if (scans++ === SEARCH_SCANS_MAX) return yield { rows, next, isWhole: true, searched: count };
      const found = await scan(prefix, { start: next || null }, SEARCH_ITEMS, signal);
      for (const item of found.items) {
        const key = field(item, "key");
        if (key.includes(find, skipped) || lower(key.slice(skipped)).includes(wanted)) {
          if (rows.length === ROWS_MAX) return yield { rows, next: key, isWhole: true, searched: count };
          rows.push({ key, item });
        }
        [next, count] = [`${key}\0`, count + 1];
      }
      hasMore = found.next !== null;
      if (!hasMore) next = prefixEnd(prefix);
      yield { rows, next, isWhole: false, searched: count };
    }
  }
  yield { rows, next: null, isWhole: true, searched: count };
}

/** Makes `previews` map each key of `rows` to an item with the beginning of its value. Reads only what has changed. */
export async function readPreviews(previews, rows, signal) {
  for (const key of previews.keys()) if (!rows.some((row) => row.key === key)) previews.delete(key);
  const stale = rows.filter(({ key, item }) => item && !(previews.get(key)?.revision >= item.revision));
  while (stale.length) {
    const some = stale.splice(0, PREVIEWS_AT_ONCE);
    const body = { ops: some.map(({ key }) => ({ op: "get", key_b64: btoa(key) })) };
    const { results } = await request("POST", "v1/batch", { query: { value_bytes: PREVIEW_BYTES }, body, signal });
    some.forEach(({ key }, at) => (results[at].status === 200 ? previews.set(key, results[at]) : previews.delete(key)));
  }
}
