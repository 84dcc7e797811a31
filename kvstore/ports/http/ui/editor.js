// The dialog that creates or edits a key. Every write has a condition, so it never replaces an unseen value.

import { operate } from "./api.js";
import { escaped, field, fromHex, fromText, toHex, toText, unescaped } from "./bytes.js";
import { h } from "./dom.js";
import { cancel, dialog, form, input, written } from "./parts.js";
import { viewer } from "./value.js";

/** Null if a text area would not keep the bytes: it turns carriage returns into line feeds. */
const editableText = (bytes) => (/[\r\0]/.test(bytes) ? null : toText(bytes));

/** Edits `item`, or creates a key if it is null. Calls `onSaved(key)`. */
export function edit(key, item, onSaved) {
  const openedAt = performance.now();
  const ttl = item?.ttl_ms === null || !item ? "" : `${Math.max(1, Math.ceil(item.ttl_ms / 1000))}s`;
  const value = valueInput(item ? field(item, "value") : "");
  const save = h("button.primary", "Save");
  const content = [
    input("Key", { name: "key", value: escaped(key), required: true, readonly: Boolean(item) }),
    value.element,
    h(
      "div.fields",
      input("Content type", { name: "type", value: item?.content_type, placeholder: "none" }),
      input("Time to live", { name: "ttl", value: ttl, placeholder: "for ever, or like 30s" }),
      input("Lease", { name: "lease", value: item?.lease, placeholder: "none" }),
    ),
    h("div.actions", cancel(), save),
  ];
  // After a lost race, the key and revision that the user was shown. Only the button "Replace" uses them.
  let rival = null;
  const element = dialog(
    item ? "Edit key" : "New key",
    form("stack", content, async (fields, submitter) => {
      const target = unescaped(fields.key);
      const base = submitter?.name === "replace" && rival.key === target ? rival.item : item;
      // An untouched time to live goes on counting while the dialog is open.
      const leftMs = () => Math.max(1000, Math.round(item.ttl_ms - (performance.now() - openedAt)));
      const put = {
        value_b64: btoa(value.read()),
        content_type: fields.type || undefined,
        ttl: ttl && fields.ttl === ttl ? `${leftMs()}ms` : fields.ttl || undefined,
        lease: fields.lease || undefined,
        ...(base ? { if_revision: base.revision } : { if_absent: true }),
      };
      try {
        await written(() => operate("put", target, put));
      } catch (error) {
        if (error.status !== 412) throw error;
        rival = { key: target, item: await operate("get", target) };
        return lostRace(rival.item, Boolean(item));
      }
      element.close();
      onSaved(target);
    }),
  );
  if (item) element.querySelector("textarea").focus();
  else element.querySelector("input").setSelectionRange(1e6, 1e6);
}

function valueInput(bytes) {
  const label = input("Value", { rows: 10 }, "textarea");
  const area = label.lastChild;
  let isHex = editableText(bytes) === null;
  area.value = isHex ? toHex(bytes) : editableText(bytes);
  const read = () => (isHex ? fromHex(area.value) : fromText(area.value));
  const onchange = ({ target }) => {
    try {
      const converted = isHex ? editableText(read()) : toHex(read());
      if (converted === null) throw new Error("These bytes cannot be edited as text.");
      [area.value, isHex] = [converted, !isHex];
    } catch (error) {
      target.checked = isHex;
      target.setCustomValidity(error.message);
      target.reportValidity();
      area.oninput = target.onblur = () => target.setCustomValidity("");
    }
  };
  const toggle = h("label.check", h("input", { type: "checkbox", checked: isHex, onchange }), "Edit as hex");
  return { element: h("div.value-input", label, toggle), read };
}

function lostRace(current, isEdit) {
  const { element, show } = viewer();
  if (current) show(field(current, "value"));
  const what = !current
    ? "The key was deleted meanwhile."
    : isEdit
      ? "The key was changed meanwhile."
      : "The key exists already.";
  const outcome = h(
    "div.stack",
    h(
      "p.notice.warning",
      { tabindex: "-1" },
      h("strong", "Not saved. "),
      what,
      current && ` This is its value at revision ${current.revision}:`,
    ),
    current && element,
    h(
      "div.actions",
      h("button.danger", { name: "replace" }, current ? `Replace revision ${current.revision}` : "Create it again"),
    ),
  );
  requestAnimationFrame(() => {
    outcome.firstChild.focus();
    outcome.scrollIntoView({ block: "nearest" });
  });
  return outcome;
}
