// The page of one key: its value, its facts and its earlier versions.

import { operate, readKey } from "./api.js";
import { field } from "./bytes.js";
import { h, patch } from "./dom.js";
import { edit } from "./editor.js";
import { size } from "./format.js";
import { KEPT_APART, trail } from "./keys.js";
import { follow } from "./live.js";
import { metadataFacts } from "./metadata.js";
import * as parts from "./parts.js";
import { viewer } from "./value.js";

const { button, card, muted, name } = parts;
const VERSIONS_AT_ONCE = 5;
const VERSIONS_MAX = 50;
/** The reserved keys that a put cannot write, by their first segment, and what changes them. */
const COMMANDS = new Map([
  ["_limits/", "kvctl limit apply"],
  ["_experiments/", "kvctl experiment apply"],
  ["_caches/", "kvctl cache"],
  ["_locks/", "kvctl lock"],
  ["_elections/", "kvctl elect"],
]);

export function key(page) {
  const { key = "" } = page.query;
  const folder = key.slice(0, key.lastIndexOf("/") + 1);
  const [actions, notice, state, details, history] = [h("div.actions"), h("div"), h("div.corner"), h("div"), h("div")];
  const value = viewer();
  // `versions` runs from the current one backwards. `chosen` is the earlier one on show, if any.
  let [versions, chosen, isCompacted, readAt] = [[], null, false, 0];

  const draw = () => {
    const [item] = versions;
    const choose = (version) => () => {
      chosen = version === item ? null : version;
      draw();
    };
    const command = COMMANDS.get(key.slice(0, key.indexOf("/") + 1));
    const write = button(item ? "Edit" : "Create", () => edit(key, item, onSaved), "primary");
    if (command) patch(actions, muted("Only ", h("code", command), " and its routes change this key."));
    else if (chosen && item) patch(actions, button("Show the current version", choose(item)));
    else patch(actions, write, item && button("Delete", () => remove(key, item, folder)));
    value.element.hidden = !item;
    if (item) value.show(field(chosen ?? item, "value"));
    const earlier =
      chosen && h("p.notice.quiet", `This is the earlier version ${chosen.version}, of revision ${chosen.revision}.`);
    patch(notice, item ? earlier : [parts.empty("This key does not exist."), h("p.muted", KEPT_APART)]);
    drawFacts();
    const row = (each) =>
      h(
        "li",
        h(
          "button",
          { type: "button", "aria-pressed": `${each.revision === (chosen ?? item).revision}`, onclick: choose(each) },
          `Version ${each.version}`,
          muted(`revision ${each.revision} · ${size(each.size)}`),
        ),
      );
    const hasMore = versions.at(-1)?.version > 1 && versions.length < VERSIONS_MAX;
    patch(
      history,
      h("ol.versions", versions.map(row)),
      hasMore &&
        (isCompacted ? h("p.muted", "Earlier versions are no longer kept.") : button("Earlier versions", more)),
    );
  };

  const drawFacts = () => {
    const item = versions[0] && (chosen ?? versions[0]);
    const revisions = item && { Revision: item.revision, "Created at revision": item.create_revision };
    patch(details, item && parts.facts({ ...revisions, ...metadataFacts(item) }));
  };

  const load = async (signal) => {
    const askedAt = performance.now();
    const item = await read(key, undefined, signal);
    if (askedAt < readAt) return;
    readAt = askedAt;
    const older = versions.filter(
      (each) => each.create_revision === item?.create_revision && each.version < item.version,
    );
    const isGapless = older[0]?.version === item?.version - 1;
    versions = item ? [item, ...(isGapless ? older : [])].slice(0, VERSIONS_MAX) : [];
    isCompacted &&= isGapless;
    draw();
  };
  // A draft can outlive this page.
  const onSaved = () => (page.signal.aborted ? parts.go("key", { key }) : load(page.signal).catch(page.report));

  // A key as of the revision before its last change is its previous version.
  const more = async () => {
    try {
      for (let left = VERSIONS_AT_ONCE; left > 0 && versions.at(-1)?.version > 1; left--) {
        const oldest = versions.at(-1);
        const found = await read(key, BigInt(oldest.revision) - 1n, page.signal);
        if (versions.at(-1) !== oldest) break;
        if (found) versions.push(found);
        else isCompacted = true;
      }
    } catch (error) {
      if (error.code === "compacted") isCompacted = true;
      else page.report(error);
    }
    draw();
  };

  const onState = (now) => patch(state, parts.watchState(now));
  follow(page, { key }, { load, probe: (signal) => readKey(key, undefined, signal), onChange: () => true, onState });
  const timer = setInterval(drawFacts, 1000);
  page.signal.addEventListener("abort", () => clearInterval(timer));
  return [
    h("div", trail(folder), parts.heading(name(key), actions)),
    h(
      "div.split",
      card("Value", state, notice, value.element),
      h("div.stack", card("Details", details), card("Versions", history)),
    ),
  ];
}

async function read(key, revision, signal) {
  const item = await readKey(key, revision, signal);
  return item && { ...item, size: field(item, "value").length };
}

function remove(key, item, folder) {
  parts.confirm("Delete key", ["Delete ", name(key), ` at revision ${item.revision}?`], "Delete", async () => {
    try {
      await operate("delete", key, { if_revision: item.revision });
    } catch (error) {
      throw error.status === 412 ? new Error("Not deleted: the key was changed meanwhile. Cancel to see it.") : error;
    }
    parts.go("keys", { prefix: folder });
  });
}
