// The dialog that creates or edits a key. Every write has a condition, so it never replaces an unseen value.

import { operate, readKey } from "./api.js";
import { escaped, field, fromHex, fromText, toHex, toText, unescaped } from "./bytes.js";
import { h } from "./dom.js";
import { plural } from "./format.js";
import { beginsLikeJson, jsonError } from "./json.js";
import { metadataFacts, metadataInputs } from "./metadata.js";
import { DONE, closer, dialog, facts, form, input, written } from "./parts.js";
import { viewer } from "./value.js";

const UNITS_MS = { day: 86_400_000, hour: 3_600_000, minute: 60_000, second: 1000, millisecond: 1 };
/** The beginning of an INI or TOML file. */
const SECTION = /^\s*\[+(?!(true|false|null)\b)[a-z_]/i;

/** A text area turns every line ending into a line feed, so it keeps only bytes whose lines all end alike. */
function editableText(bytes) {
  const isKept = !bytes.includes("\r") || !/\r(?!\n)|(?<!\r)\n/.test(bytes);
  return isKept && !bytes.includes("\0") ? toText(bytes.replaceAll("\r\n", "\n")) : null;
}

/** Edits `item`, which `readKey` gave, or creates a key if it is null. Calls `onSaved(key)`.
    With an `earlier` version of the key, the draft begins with the value, content type, expiry and lease of that. */
export function edit(key, item, onSaved, earlier = null) {
  const first = field(earlier ?? item ?? {}, "value");
  const [value, metadata] = [valueInput(first), metadataInputs(item, earlier)];
  // The broken JSON that the user wants to save anyway.
  let accepted = null;
  // After a lost race, the item that the user was shown. Only the button "replace" uses it.
  let rival = null;
  const top = h("div.stack", earlier && item && replaced(item));
  const onRenamed = () => {
    if (!earlier) value.follow("");
    metadata.follow(null);
    element.querySelector(".outcome").replaceChildren();
  };

  const reasonOf = (current, hasExpired) => {
    const expiry = current && !earlier ? "is about to expire" : "has expired";
    const subject = earlier ? "This version" : "The key";
    if (hasExpired) return `${subject} ${expiry}. First type a new time to live, or the words "for ever".`;
    if (!current) return "The key was deleted meanwhile.";
    const note = earlier ? "" : " The fields that you have not changed now follow it.";
    return `${item ? "The key was changed meanwhile." : "The key exists already."}${note}`;
  };

  const refused = (current) => {
    rival = current;
    // A deleted key is created again as it was last seen.
    if (current || !item) metadata.follow(current);
    if (earlier) top.replaceChildren(...(current ? replaced(current) : []));
    else if (current || !item) value.follow(field(current ?? {}, "value"));
    const hasExpired = metadata.askIfExpired();
    return refusal(reasonOf(current, hasExpired), current, value.isChanged() ? value.read() : first);
  };

  const save = async (fields, submitter) => {
    const [target, bytes] = [unescaped(fields.key), value.read()];
    const flaw = bytes !== accepted && jsonFlaw(bytes, fields.type.trim(), first);
    if (flaw) return jsonWarning(flaw, { name: submitter?.name, onclick: () => void (accepted = bytes) });
    const base = submitter?.name === "replace" ? rival : item;
    // Only the node knows how much time the key has left now.
    const current = base && (await readKey(target));
    if (current?.revision !== base?.revision) return refused(current);
    if (current) metadata.follow(current);
    if (metadata.askIfExpired()) return refusal(reasonOf(current, true), (rival = current));
    const condition = base ? { if_revision: base.revision } : { if_absent: true };
    try {
      await written(() => operate("put", target, { value_b64: btoa(bytes), ...metadata.read(), ...condition }));
    } catch (error) {
      if (error.status !== 412) throw inOwnWords(error);
      return refused(await readKey(target));
    }
    element.close(DONE);
    onSaved(target);
  };

  const content = [
    input("Key", { name: "key", value: escaped(key), required: true, readonly: Boolean(item), oninput: onRenamed }),
    earlier && item && top,
    value.element,
    metadata.element,
    h("div.actions", closer("Cancel"), h("button.primary", "Save")),
  ];
  const hasDraft = () => value.isChanged() || metadata.isChanged();
  const title = earlier ? `Restore version ${earlier.version}` : item ? "Edit key" : "New key";
  const element = dialog(title, form("stack", content, save), hasDraft);
  if (item || earlier) element.querySelector("textarea").focus();
  else element.querySelector("input").setSelectionRange(1e6, 1e6);
}

/** The page shows an earlier version, so the user may not have seen the one that a save replaces. */
function replaced(item) {
  const { element, show } = viewer();
  show(field(item, "value"));
  const text = `This is the current value, version ${item.version}. Saving replaces it, with its time to live and lease.`;
  return [h("p.notice.quiet", text), element, facts(metadataFacts(item))];
}

/** What is wrong with a value that is meant as JSON, to judge by its content type, its start or the `first` draft. */
function jsonFlaw(bytes, contentType, first) {
  const wasJson = beginsLikeJson(first) && !jsonError(toText(first) ?? "");
  const looksLikeJson = beginsLikeJson(bytes) && !SECTION.test(bytes);
  const isMeant = wasJson || (contentType ? /[/+]json\s*(;|$)/i.test(contentType) : looksLikeJson);
  return isMeant && (toText(bytes) === null ? "It is not UTF-8" : jsonError(toText(bytes)));
}

function jsonWarning(flaw, attributes) {
  return focused(
    h("p.notice.warning", { tabindex: "-1" }, h("strong", "Not saved: this is not valid JSON. "), `${flaw}.`),
    h("div.actions", h("button.danger", attributes, "Save anyway")),
  );
}

/** The node names the fields of a batch, which the user has never seen. */
function inOwnWords(error) {
  if (error.code === "lease-not-found") return new Error("Not saved: there is no such lease. It may have ended.");
  const named = (_, name) => `the ${name === "ttl" ? "time to live" : name.replace("_b64", "").replace("_", " ")}`;
  const range = (_, low, high) => `from ${inLargestUnit(low)} to ${inLargestUnit(high)}`;
  const message = error.message.replace(/\$\.ops\[0\]\.(\w+)/, named).replace(/from (\d+)ms to (\d+)ms/, range);
  return Object.assign(error, { message });
}

function inLargestUnit(ms) {
  const [unit, unitMs] = Object.entries(UNITS_MS).find(([, each]) => ms % each === 0);
  return plural(ms / unitMs, unit);
}

function valueInput(first) {
  const label = input("Value", { rows: 10 }, "textarea");
  const [area, hex] = [label.lastChild, h("input", { type: "checkbox" })];
  const note = h("p.muted", "Only hex keeps this value exact: it is not UTF-8, or has NUL bytes or mixed line endings.");
  // `filled` is what the console has put into the field.
  let filled, isHex, lineEnd;
  const write = (bytes, asHex) => {
    area.value = asHex ? toHex(bytes) : editableText(bytes);
    hex.checked = isHex = asHex;
    lineEnd = bytes.includes("\r") ? "\r\n" : "\n";
  };
  const fill = (bytes) => {
    filled = bytes;
    note.hidden = editableText(bytes) !== null;
    write(bytes, !note.hidden);
  };
  const read = () => (isHex ? fromHex(area.value) : fromText(area.value.replaceAll("\n", lineEnd)));
  const isChanged = () => (isHex ? area.value !== toHex(filled) : read() !== filled);
  hex.onchange = () => {
    try {
      if (isHex && editableText(read()) === null) throw new Error("These bytes cannot be edited as text.");
      write(read(), !isHex);
    } catch (error) {
      hex.checked = isHex;
      hex.setCustomValidity(error.message);
      hex.reportValidity();
      area.oninput = hex.onblur = () => hex.setCustomValidity("");
    }
  };
  fill(first);
  const element = h("div.value-input", label, h("label.check", hex, "Edit as hex"), note);
  return { element, read, isChanged, follow: (bytes) => isChanged() || fill(bytes) };
}

/** Says why nothing was saved, shows the `current` item if there is one, and offers to replace that. */
function refusal(reason, current, draft) {
  const { element, show } = viewer();
  if (current) show(field(current, "value"));
  const isSame = current && field(current, "value") === draft;
  return focused(
    h(
      "p.notice.warning",
      { tabindex: "-1" },
      h("strong", isSame ? "The key already has your value, perhaps from an earlier attempt. " : "Not saved. "),
      reason,
      current && ` This is revision ${current.revision}:`,
    ),
    current && [element, facts(metadataFacts(current))],
    h(
      "div.actions",
      h("button.danger", { name: "replace" }, current ? `Replace revision ${current.revision}` : "Create it again"),
    ),
  );
}

/** An outcome of the form whose first part takes the focus. */
function focused(...content) {
  const outcome = h("div.stack", content);
  requestAnimationFrame(() => {
    outcome.firstChild.focus();
    outcome.scrollIntoView({ block: "nearest" });
  });
  return outcome;
}
