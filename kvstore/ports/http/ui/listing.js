// Reads one page of a list of keys: by folders, flat, or as the result of a search. And the beginnings of the values.

import { get, request } from "./api.js";
import { field, prefixEnd, toText } from "./bytes.js";

export const ROWS_MAX = 50;
/** Each large folder costs a scan of all shards. A page ends after this many, even if it is not full. */
const SCANS_MAX = 8;
const SCAN_ITEMS = 100;
/** A search reads only names. It stops after this many scans, until the user asks for more. */
const SEARCH_SCANS_MAX = 100;
const SEARCH_ITEMS = 1000;
const PREVIEW_BYTES = 200;
/** The node reads each value whole before it cuts it. */
const PREVIEWS_AT_ONCE = 17;

const scan = (prefix, start, limit, signal) =>
  get("v1/kv", { prefix, start: start || null, limit, keys_only: 1, with_ttl: 1 }, signal);

/** Yields the page after each scan. Unless it is flat, all keys of a folder make one row, without `item`. */
export async function* listed(prefix, start, isFlat, signal) {
  const rows = [];
  let next = start;
  for (let scans = 1; ; scans++) {
    const found = await scan(prefix, next, isFlat ? ROWS_MAX : SCAN_ITEMS, signal);
    let hasMore = found.next !== null;
    for (const item of found.items) {
      const key = field(item, "key");
      if (key < next) continue;
      if (rows.length === ROWS_MAX) {
        hasMore = true;
        break;
      }
      const slash = isFlat ? -1 : key.indexOf("/", prefix.length);
      rows.push(slash < 0 ? { key, item } : { key: key.slice(0, slash + 1) });
      next = slash < 0 ? `${key}\0` : prefixEnd(rows.at(-1).key);
    }
    const isWhole = !hasMore || rows.length === ROWS_MAX || scans === SCANS_MAX;
    yield { rows, next: hasMore ? next : null, isWhole };
    if (isWhole) return;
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
      const found = await scan(prefix, next, SEARCH_ITEMS, signal);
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
