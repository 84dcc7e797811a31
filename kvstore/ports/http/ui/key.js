// The page of one key: its value, its facts and its earlier versions.

import { readKey } from "./api.js";
import { field } from "./bytes.js";
import { deletionOf, noteDeletion, recallDeletion, removeKey } from "./deletions.js";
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
  const value = viewer();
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
      mayChange(key) && button(verb, () => edit(key, item, onSaved, earlier), "primary"),
      item && earlier && button("Show the current version", choose(item)),
      item && !earlier && mayChange(key) && button("Delete", () => removeKey(key, item)),
    );
    value.element.hidden = !shown();
    if (shown()) value.show(field(shown(), "value"));
    const which = earlier && `This is the earlier version ${earlier.version}, of revision ${earlier.revision}.`;
    if (!shown()) patch(notice, parts.empty("This key does not exist."));
    else if (item) patch(notice, earlier && h("p.notice.quiet", which));
    else patch(notice, h("p.notice.warning", h("strong", "This key was deleted. "), which));
    drawFacts();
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
    const hasMore = versions.at(-1)?.version > 1 && versions.length < VERSIONS_MAX;
    patch(
      history,
      h("ol.versions", versions.map(row)),
      hasMore &&
        (isCompacted ? h("p.muted", "Earlier versions are no longer kept.") : button("Earlier versions", more)),
    );
  };

  const drawFacts = () => {
    const version = shown();
    const revisions = version && { Revision: version.revision, "Created at revision": version.create_revision };
    patch(details, version && parts.facts({ ...revisions, ...metadataFacts(version) }));
  };

  const load = async (signal) => {
    const askedAt = performance.now();
    const current = await read(key, undefined, signal);
    const newest = current ?? (await beforeDeletion(key, signal));
    if (askedAt < readAt) return;
    readAt = askedAt;
    const older = versions.filter(
      (each) => each.create_revision === newest?.create_revision && each.version < newest.version,
    );
    const isGapless = older[0]?.version === newest?.version - 1;
    [item, versions] = [current, newest ? [newest, ...(isGapless ? older : [])].slice(0, VERSIONS_MAX) : []];
    isCompacted &&= isGapless;
    draw();
  };
  // A draft can outlive this page.
  const onSaved = () => {
    chosen = null;
    if (page.signal.aborted) parts.go("key", { key });
    else load(page.signal).catch(page.report);
  };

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
  const onChange = (event) => {
    if (event.type !== "put") noteDeletion(key, event.revision);
    return true;
  };
  follow(page, { key }, { load, probe: (signal) => readKey(key, undefined, signal), onChange, onState });
  recallDeletion(key, page.signal)
    .then((isFound) => isFound && load(page.signal))
    .catch((error) => page.signal.aborted || error.code === "compacted" || page.report(error));
  const timer = setInterval(drawFacts, 1000);
  page.signal.addEventListener("abort", () => clearInterval(timer));
  return [
    h("div", trail(folderOf(key)), parts.heading(parts.unfolding(ownName(key)), actions)),
    h(
      "div.split",
      card("Value", state, notice, value.element),
      h("div.stack", card("Details", details), card("Versions", history)),
    ),
  ];
}

/** The last version of a deleted key, if this tab has seen the deletion and the history still reaches that far. */
async function beforeDeletion(key, signal) {
  try {
    return deletionOf(key) ? await read(key, BigInt(deletionOf(key)) - 1n, signal) : null;
  } catch (error) {
    if (error.code === "compacted") return null;
    throw error;
  }
}

async function read(key, revision, signal) {
  const item = await readKey(key, revision, signal);
  return item && { ...item, size: field(item, "value").length };
}
