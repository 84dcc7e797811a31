// Deletes a key or a folder after a question.

import { operate, request } from "./api.js";
import { h, patch } from "./dom.js";
import { plural } from "./format.js";
import { closer, confirm, dialog, form, name, problem, written } from "./parts.js";

const FOLDER_TIMEOUT_S = 60;
const WAY_BACK =
  "Single keys can be restored by their names, until the cluster drops its history. " +
  "For a whole folder there is no way back but a backup.";

/** Deletes the revision `item` of a key. Calls `onGone()` once the key is known to be absent. */
export function removeKey(key, item, onGone) {
  confirm("Delete key", ["Delete ", name(key), ` at revision ${item.revision}?`], "Delete", async () => {
    try {
      await operate("delete", key, { if_revision: item.revision });
      onGone();
    } catch (error) {
      if (error.status !== 412) throw error;
      if (error.current_revision) return h("p.notice.warning", "Not deleted: the key was changed meanwhile.");
      onGone();
      return h("p.notice.quiet", "The key is already gone.");
    }
  });
}

export function removeFolder(prefix) {
  const question = h("div.stack", { role: "status" }, "Counting…");
  const yes = h("button.danger", { hidden: true });
  let total = null;
  // Unless `confirm` is the number of keys, the node deletes nothing, and answers with that number.
  const attempt = async () => {
    try {
      const query = { prefix, confirm: total };
      const { deleted } = await request("DELETE", "v1/kv", { query, timeoutS: FOLDER_TIMEOUT_S });
      end(h("p.notice.good", `Deleted ${plural(deleted, "key")} below `, name(prefix), "."), h("p.muted", WAY_BACK));
    } catch (error) {
      if (error.code !== "confirm-required") throw error;
      if (error.count) ask(error.count);
      else if (total) end(h("p.notice.quiet", name(prefix), " is already gone."), h("p.muted", WAY_BACK));
      else end(h("p", name(prefix), " holds no keys."));
    }
  };
  const ask = (count) => {
    const keys = plural(count, "key");
    patch(
      question,
      total && h("p.notice.warning", `The number of keys has changed: there were ${plural(total, "key")}.`),
      h("p", name(prefix), " and its folders hold ", h("strong", keys), ". Delete them all?"),
      h("p.muted", WAY_BACK),
    );
    [total, yes.textContent, yes.hidden] = [count, `Delete ${keys}`, false];
  };
  const end = (...report) => {
    patch(question, report);
    yes.hidden = true;
  };
  const content = [question, h("div.actions", closer("Close", { autofocus: true }), yes)];
  dialog("Delete folder", form("stack.question", content, () => written(attempt)));
  attempt().catch((error) => patch(question, problem(error)));
}
