// The page of one key: its value, its facts and its earlier versions.

import { get, readKey } from "./api.js";
import { field } from "./bytes.js";
import { removeKey } from "./deletions.js";
import { h, patch } from "./dom.js";
import { edit } from "./editor.js";
import { size } from "./format.js";
import { mayChange } from "./grants.js";
import { follow } from "./live.js";
import { metadataFacts } from "./metadata.js";
import * as parts from "./parts.js";
import { trail } from "./places.js";
import { baseOf, commandOf, folderOf, ownName } from "./spaces.js";
import { viewer } from "./value.js";

const { button, card, muted } = parts;
const VERSIONS_AT_ONCE = 5;
const VERSIONS_MAX = 50;

export function key(page) {
  const { key = "" } = page.query;
  const [actions, notice, state, details, history] = [h("div.actions"), h("div"), h("div.corner"), h("div"), h("div")];
  const [value, side] = [viewer(), h("div.stack", card("Details", details), card("Versions", history))];
  // `versions` runs from the newest backwards. That is `item`, unless the key is deleted and `item` is null.
  // `chosen` is the earlier one on show, if any.
  let [item, versions, chosen, isCompacted, readAt] = [null, [], null, false, 0];
  const shown = () => chosen ?? versions[0];

  const draw = () => {
    const choose = (version) => () => {
      chosen = version === item ? null : version;
      draw();
    };
    const earlier = shown() === item ? null : shown();
    const command = commandOf(key);
    const verb = earlier ? "Restore this version" : item ? "Edit" : "Create";
    patch(
      actions,
      command && muted("Only ", h("code", command), " and its routes change this key."),
      baseOf(key) && muted("Only etcd's clients change this key."),
      !command && !baseOf(key) && !mayChange(key) && muted("Your token may not change this key."),
      mayChange(key) && button(verb, () => edit(key, item, onChanged, earlier), "primary"),
      item && earlier && button("Show the current version", choose(item)),
      item && !earlier && mayChange(key) && button("Delete", () => removeKey(key, item, onChanged)),
    );
    value.element.hidden = !shown();
    if (shown()) value.show(field(shown(), "value"));
    const which = earlier && `This is the earlier version ${earlier.version}, of revision ${earlier.revision}.`;
    const gone = `This key was deleted${versions[0]?.expiresAt || versions[0]?.lease ? ", or has expired" : ""}. `;
    if (item) patch(notice, earlier && h("p.notice.quiet", which));
    else if (earlier) patch(notice, h("p.notice.warning", h("strong", gone), which));
    const revisions = shown() && { Revision: shown().revision, "Created at revision": shown().create_revision };
    patch(details, shown() && parts.facts({ ...revisions, ...metadataFacts(shown()) }));
    const row = (each) =>
      h(
        "li",
        h(
          "button",
          { type: "button", "aria-pressed": `${each.revision === shown().revision}`, onclick: choose(each) },
          `Version ${each.version}`,
          muted(`revision ${each.revision} · ${size(each.size)}`),
        ),
      );
    const end =
      (isCompacted && "Earlier versions are no longer kept.") ||
      (versions.length >= VERSIONS_MAX && `The console shows only the newest ${VERSIONS_MAX} versions.`);
    patch(
      history,
      h("ol.versions", versions.map(row)),
      versions.at(-1)?.version > 1 && (end ? h("p.muted", end) : button("Earlier versions", more)),
    );
    side.hidden = !shown();
  };

  const load = async (signal) => {
    const askedAt = performance.now();
    const current = await read(key, undefined, signal);
    const { version: newest, whyNone } = current ? { version: current } : await beforeDeletion(key, signal);
    if (askedAt < readAt) return;
    readAt = askedAt;
    const older = versions.filter(
      (each) => each.create_revision === newest?.create_revision && each.version < newest.version,
    );
    const isGapless = older[0]?.version === newest?.version - 1;
    [item, versions] = [current, newest ? [newest, ...(isGapless ? older : [])].slice(0, VERSIONS_MAX) : []];
    isCompacted &&= isGapless;
    // The key was created again, so the chosen version is not one of its own.
    if (chosen?.create_revision !== newest?.create_revision) chosen = null;
    if (!newest) patch(notice, parts.empty(`This key does not exist, and ${whyNone}.`));
    draw();
  };
  // A draft can outlive this page.
  const onChanged = () => {
    chosen = null;
    if (page.signal.aborted) parts.go("key", { key });
    else load(page.signal).catch(page.report);
  };

  // A key as of the revision before its last change is its previous version.
  const more = async () => {
    try {
      const wanted = Math.min(VERSIONS_AT_ONCE, VERSIONS_MAX - versions.length);
      for (let left = wanted; left > 0 && versions.at(-1)?.version > 1; left--) {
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
  return [
    h("div", trail(folderOf(key)), parts.heading(parts.unfolding(ownName(key)), actions)),
    h("div.split", card("Value", state, notice, value.element), side),
  ];
}

/** The last `version` of a deleted key, or why there is none. */
async function beforeDeletion(key, signal) {
  const whyNone = "the history has no earlier version of it";
  try {
    const { revision } = await get("v1/deletion", { key }, signal);
    return { version: revision && (await read(key, BigInt(revision) - 1n, signal)), whyNone };
  } catch (error) {
    if (error.code === "compacted") return { whyNone };
    throw error;
  }
}

async function read(key, revision, signal) {
  const item = await readKey(key, revision, signal);
  return item && { ...item, size: field(item, "value").length };
}
