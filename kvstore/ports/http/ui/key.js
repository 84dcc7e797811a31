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
/** Each press of "Earlier versions" doubles the list, within these bounds. */
const [VERSIONS_AT_ONCE_MIN, VERSIONS_AT_ONCE_MAX] = [5, 50];
/** Changes of the key make the list no longer than this. Only the user does. */
const VERSIONS_FOLLOWED_MAX = 50;

export function key(page) {
  const { key = "" } = page.query;
  const [actions, notice, state, details, history] = [h("div.actions"), h("div"), h("div.corner"), h("div"), h("div")];
  const [value, side] = [viewer(), h("div.stack", card("Details", details), card("Versions", history))];
  // `versions` runs from the newest backwards. That is `item`, unless the key is deleted and `item` is null.
  // `chosen` is the earlier one on show, if any. `isWhole` says that the history has no more.
  let [item, versions, chosen, isWhole, readAt] = [null, [], null, false, 0];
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
    const row = (each, at) =>
      h(
        "li",
        { "data-id": each.revision },
        at > 0 && versions[at - 1].version === 1 && muted("Before it was deleted:"),
        h(
          "button",
          { type: "button", "aria-pressed": `${each.revision === shown().revision}`, onclick: choose(each) },
          `Version ${each.version}`,
          muted(`revision ${each.revision} · ${size(each.size)}`),
        ),
      );
    const end = isWhole ? h("p.muted", "The history has no earlier version.") : button("Earlier versions", more);
    patch(history, h("ol.versions", versions.map(row)), end);
    side.hidden = !shown();
  };

  const load = async (signal) => {
    const askedAt = performance.now();
    const current = await read(key, undefined, signal);
    const newest = current ?? (await beforeDeletion(key, undefined, signal));
    if (askedAt < readAt) return;
    readAt = askedAt;
    const [known, oldest] = [versions[0], versions.at(-1)];
    const isSameKey = newest && newest.create_revision === known?.create_revision;
    const isGapless = isSameKey && newest.version - known.version <= 1;
    const older = isGapless ? versions.filter((each) => each.revision < newest.revision) : [];
    item = current;
    versions = newest ? [newest, ...older].slice(0, Math.max(VERSIONS_FOLLOWED_MAX, versions.length)) : [];
    isWhole &&= versions.at(-1)?.revision === oldest?.revision;
    // The key was created again, and the user must see that.
    if (!isSameKey) chosen = null;
    if (!newest) patch(notice, parts.empty("This key does not exist, and the history has no earlier version of it."));
    draw();
  };
  // A draft can outlive this page.
  const onChanged = () => {
    chosen = null;
    if (page.signal.aborted) parts.go("key", { key });
    else load(page.signal).catch(page.report);
  };

  const more = async () => {
    const wanted = Math.min(Math.max(VERSIONS_AT_ONCE_MIN, versions.length), VERSIONS_AT_ONCE_MAX);
    try {
      for (let left = wanted; left > 0 && !isWhole; left--) {
        const oldest = versions.at(-1);
        const found = await (oldest.version > 1 ? before : beforeDeletion)(key, oldest.revision, page.signal);
        if (versions.at(-1)?.revision !== oldest.revision) break;
        if (found) versions.push(found);
        else isWhole = true;
      }
    } catch (error) {
      page.report(error);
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

/** The version that the key's last deletion removed, or the last deletion before `revision`. Null if there is none. */
async function beforeDeletion(key, revision, signal) {
  const deletion = await get("v1/deletion", { key, before: revision }, signal);
  return deletion.revision && before(key, deletion.revision, signal);
}

/** The version that the change at `revision` replaced. Null if it is no longer kept. */
const before = (key, revision, signal) =>
  read(key, BigInt(revision) - 1n, signal).catch((error) => {
    if (error.code !== "compacted") throw error;
    return null;
  });

async function read(key, revision, signal) {
  const item = await readKey(key, revision, signal);
  return item && { ...item, size: field(item, "value").length };
}
