// The page "Caches": their definitions and statistics, and a form that looks up an entry.

import { get, request, segment } from "./api.js";
import { field, fromText, unescaped } from "./bytes.js";
import { command } from "./commands.js";
import { documentPage, documentTable } from "./documents.js";
import { h } from "./dom.js";
import { count, percent, size } from "./format.js";
import { badge, brief, card, form, heading, input, muted } from "./parts.js";
import { viewer } from "./value.js";

export function caches(page) {
  if (page.query.name) return documentPage(page, "v1/caches", "Cache");
  const { listing } = documentTable(page, {
    path: "v1/caches",
    noun: "cache",
    columns: ["Policy", "#Capacity per node", "#Time to live", "#Entries", "#Size", "#Hit rate", "#Evictions"],
    cells,
    none: ["No caches. ", command("kvctl cache create pages"), " makes one."],
  });
  const fields = h(
    "div.fields",
    input("Cache", { name: "cache", required: true }),
    input("Key", { name: "key", required: true }),
  );
  const actions = h("div.actions.start", h("button.primary", "Look up"), muted("This counts as a hit or a miss."));
  return [heading("Caches"), listing, card("Look up an entry", form("stack", [fields, actions], lookUp))];
}

async function cells(cache, name, signal) {
  // The definition is worth showing even if a shard cannot give its statistics.
  const counts = await get(`v1/caches/${segment(name)}`, {}, signal).catch(() => signal.throwIfAborted());
  const definition = [cache.error ?? cache.policy, cache.capacity, cache.ttl].map(brief);
  if (!counts) return [...definition, badge("warning", "no answer"), "–", "–", "–"];
  const hitRate = percent(counts.hits, counts.hits + counts.misses);
  return [...definition, count(counts.entries), size(counts.bytes), hitRate, count(counts.evictions)];
}

async function lookUp({ cache, key }) {
  const body = { ops: [{ op: "get", key_b64: btoa(unescaped(key)) }] };
  const { results } = await request("POST", `v1/caches/${segment(fromText(cache.trim()))}`, { body }).catch((error) => {
    throw error.status === 404 ? new Error("There is no such cache.") : error;
  });
  const [result] = results;
  if (result.status === 404) return h("p", badge("quiet", "Miss"));
  if (result.status !== 200) throw new Error(result.detail);
  const { element, show } = viewer();
  show(field(result, "value"));
  return [h("p", badge("good", "Hit"), " ", result.content_type && brief(result.content_type)), element];
}
