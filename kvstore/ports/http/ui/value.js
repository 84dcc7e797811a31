// Shows a value as text, JSON or hex.

import { INVISIBLE, escapeCharacter, escaped, field, toArray, toHex, toText } from "./bytes.js";
import { h, patch } from "./dom.js";
import { size } from "./format.js";
import { beginsLikeJson, indented, jsonError } from "./json.js";
import { button, empty, muted } from "./parts.js";

/** Laying out more than this would freeze the page. A download has the whole value. */
const CHARACTERS_MAX = 65_536;
const HEX_BYTES_MAX = 16_384;

/** Returns an element, and `show(bytes)` to fill it. It keeps the format that the user has chosen. */
export function viewer() {
  const element = h("div.viewer");
  let chosen = null;
  const show = (bytes) => {
    const text = toText(bytes);
    const usable = { Text: text !== null, JSON: text !== null && !jsonError(text), Hex: true };
    const natural = usable.JSON && beginsLikeJson(text) ? "JSON" : usable.Text ? "Text" : "Hex";
    const format = usable[chosen] ? chosen : natural;
    const choose = (each) => () => {
      chosen = each;
      show(bytes);
    };
    const tab = (each) =>
      h(
        "button",
        { type: "button", "aria-pressed": `${each === format}`, disabled: !usable[each], onclick: choose(each) },
        each,
      );
    const readable = format === "JSON" ? indented(text, CHARACTERS_MAX) : text;
    const whole = format === "Hex" ? dump(bytes.slice(0, HEX_BYTES_MAX)) : readable;
    const isCut = format === "Hex" ? bytes.length > HEX_BYTES_MAX : whole.length > CHARACTERS_MAX;
    const content = format === "Hex" ? whole : marked(whole.slice(0, CHARACTERS_MAX));
    patch(
      element,
      h(
        "div.tools",
        h("div.tabs", Object.keys(usable).map(tab)),
        muted(size(bytes.length)),
        button("Download", () => download(bytes)),
      ),
      bytes ? h(`pre.${format.toLowerCase()}`, { tabindex: "0" }, content) : empty("The value is empty."),
      isCut && h("p.notice.quiet", "This is only the beginning. Download the value to see all of it."),
    );
  };
  return { element, show };
}

/** One line for a list. `item` has the beginning of a value, and its whole `size`. */
export function preview(item) {
  const bytes = field(item, "value");
  const isCut = bytes.length < item.size;
  const text = toText(isCut ? wholeCharacters(bytes) : bytes);
  if (!text) return muted(bytes ? "binary" : "empty");
  const line = text.replace(/[ \n\r\t]+/g, " ").replace(INVISIBLE, escapeCharacter);
  return h("bdi.preview", { dir: "ltr" }, line, isCut && "…");
}

/** A value in a table. `item` is as for `preview`. Backslashes and quotes stay as they are, because escapes are
    marked. */
export function inline(item) {
  const bytes = field(item, "value");
  const isCut = bytes.length < item.size;
  const parts = escaped(isCut ? wholeCharacters(bytes) : bytes).split(/(\\(?:x..|u\{\w+\}|.))/);
  const shown = parts.map((part, at) => (at % 2 === 0 ? part : part === "\\\\" ? "\\" : h("mark", part)));
  if (!bytes) return muted("empty");
  return [h("code.name", h("bdi", { dir: "ltr" }, shown)), isCut && muted(` … of ${size(item.size)}`)];
}

/** Drops the last character of a value's beginning, if the cut has split it. */
const wholeCharacters = (bytes) =>
  toText(bytes) === null ? bytes.replace(/[\xc2-\xf4][\x80-\xbf]{0,2}$/, "") : bytes;

/** Replaces invisible characters by marked escapes. */
function marked(text) {
  const runs = new RegExp(`((?:(?![\\n\\t])${INVISIBLE.source})+)`, "u");
  return h(
    "span",
    text.split(runs).map((part, at) => (at % 2 ? h("mark", [...part].map(escapeCharacter).join("")) : part)),
  );
}

function dump(bytes) {
  const line = (row, at) =>
    `${(at * 16).toString(16).padStart(6, "0")}  ${toHex(row).padEnd(47)}  ${row.replace(/[^ -~]/g, "·")}`;
  return (bytes.match(/[^]{1,16}/g) ?? []).map(line).join("\n");
}

function download(bytes) {
  const href = URL.createObjectURL(new Blob([toArray(bytes)], { type: "application/octet-stream" }));
  h("a", { href, download: "value.bin" }).click();
  URL.revokeObjectURL(href);
}
