// Deletes a key or a folder after a question, and remembers deletions, so that a key can be brought back.

import { get, operate, parse, request, stream } from "./api.js";
import { h, patch } from "./dom.js";
import { plural } from "./format.js";
import { may } from "./grants.js";
import { DONE, closer, confirm, dialog, form, go, name, problem, written } from "./parts.js";
import { folderOf } from "./spaces.js";

const REMEMBERED_MAX = 1000;
const FOLDER_TIMEOUT_S = 60;
const NO_WAY_BACK =
  "There may be no way back but a backup. This tab can restore single keys by their names, " +
  "until you reload it or the cluster drops its history.";

/** The revision at which each key was deleted, as far as this tab has seen. The node cannot be asked for that. */
const deletions = new Map();

/** The folders that this tab has deleted, newest first, each with a position for watches from before that. */
const folders = [];

export const deletionOf = (key) => deletions.get(key);

export function noteDeletion(key, revision) {
  if (deletions.get(key) > revision) return;
  deletions.delete(key);
  deletions.set(key, revision);
  if (deletions.size > REMEMBERED_MAX) deletions.delete(deletions.keys().next().value);
}

/** If this tab has deleted a folder of the key, looks for the key's deletion in the history, and returns whether it
    is there. A folder can have more keys than a tab can watch or remember. */
export async function recallDeletion(key, signal) {
  const folder = folders.find(({ prefix }) => key.startsWith(prefix));
  let rest = "";
  for await (const text of folder ? stream("v1/watch", { key, from: folder.pos }, signal) : []) {
    const lines = (rest + text).split("\n");
    rest = lines.pop();
    const event = lines.map(parse).find(({ type }) => type !== "start" && type !== "put");
    if (!event) continue;
    if (event.type === "delete") noteDeletion(key, event.revision);
    return event.type === "delete";
  }
  return false;
}

export function removeKey(key, item) {
  confirm("Delete key", ["Delete ", name(key), ` at revision ${item.revision}?`], "Delete", async () => {
    try {
      noteDeletion(key, (await operate("delete", key, { if_revision: item.revision })).revision);
    } catch (error) {
      throw error.status === 412 ? new Error("Not deleted: the key was changed meanwhile. Close this to see it.") : error;
    }
    go("keys", { prefix: folderOf(key) });
  });
}

export function removeFolder(prefix) {
  const question = h("div.stack", { role: "status" }, "Counting…");
  const [no, yes] = [closer("Close", { autofocus: true }), h("button.danger", { hidden: true })];
  let total = null;
  // Unless `confirm` is the number of keys, the node deletes nothing, and answers with that number.
  const attempt = async () => {
    const before = total && may("read", prefix) && (await get("v1/kv", { prefix, limit: 1, keys_only: 1 }));
    try {
      await request("DELETE", "v1/kv", { query: { prefix, confirm: total }, timeoutS: FOLDER_TIMEOUT_S });
    } catch (error) {
      if (error.code !== "confirm-required") throw error;
      return ask(error.count);
    }
    if (before) folders.unshift({ prefix, pos: before.pos });
    folders.splice(REMEMBERED_MAX);
    element.close(DONE);
    go("keys", { prefix: folderOf(prefix.slice(0, -1)) });
  };
  const ask = (count) => {
    const keys = plural(count, "key");
    patch(
      question,
      total !== null && h("p.notice.warning", h("strong", "Not deleted. "), "The number of keys has changed."),
      h("p", name(prefix), " and its folders hold ", h("strong", keys), ".", count > 0 && " Delete them all?"),
      count > 0 && h("p.muted", NO_WAY_BACK),
    );
    [total, yes.textContent, yes.hidden] = [count, `Delete ${keys}`, count === 0];
  };
  const content = [question, h("div.actions", no, yes)];
  const element = dialog("Delete folder", form("stack", content, () => written(attempt)));
  attempt().catch((error) => patch(question, problem(error)));
}
