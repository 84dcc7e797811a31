// Keys and values are bytes. The console holds them as strings with one character per byte, as `atob` does.

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const CHARACTER = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^]/g;
const ESCAPES = { "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t" };
/** Characters that cannot be seen, look like a space, or change the direction of the text around them. */
export const INVISIBLE = /(?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/gu;

const hexOf = (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0");
const byteOf = (digits) => String.fromCharCode(parseInt(digits, 16));

export function toArray(bytes) {
  return new Uint8Array(bytes.length).map((_, index) => bytes.charCodeAt(index));
}

export function fromText(text) {
  const array = new TextEncoder().encode(text);
  let bytes = "";
  for (let at = 0; at < array.length; at += 8192) bytes += String.fromCharCode(...array.subarray(at, at + 8192));
  return bytes;
}

/** Returns null if the bytes are not UTF-8. */
export function toText(bytes) {
  try {
    return decoder.decode(toArray(bytes));
  } catch {
    return null;
  }
}

/** Reads a field that the API sends as text under `name`, or as base64 under `name_b64`. */
export function field(object, name) {
  return `${name}_b64` in object ? atob(object[`${name}_b64`]) : fromText(object[name] ?? "");
}

export function escapeCharacter(character) {
  const code = character.codePointAt(0);
  return ESCAPES[character] ?? (code < 128 ? `\\x${hexOf(character)}` : `\\u{${code.toString(16)}}`);
}

/** Writes any bytes as one line of visible text, which `unescaped` turns into the same bytes. */
export function escaped(bytes) {
  const visible = (text) => text.replaceAll("\\", "\\\\").replace(INVISIBLE, escapeCharacter);
  const one = (each) =>
    toText(each) === null ? each.replace(/[^]/g, (byte) => `\\x${hexOf(byte)}`) : visible(toText(each));
  const text = toText(bytes);
  return (text === null ? bytes.replace(CHARACTER, one) : visible(text)).replace(/^ | $/g, "\\x20");
}

export function unescaped(text) {
  return fromText(text).replace(
    /\\(?:x([\da-fA-F]{2})|u\{(10[\da-fA-F]{4}|[\da-fA-F]{1,5})\}|[^]?)/g,
    (all, byte, code) => {
      if (byte) return byteOf(byte);
      if (code) return fromText(String.fromCodePoint(parseInt(code, 16)));
      const character = Object.keys(ESCAPES).find((each) => ESCAPES[each] === all);
      if (!character) throw new Error("A backslash must begin one of \\\\, \\n, \\r, \\t, \\xFF and \\u{202E}.");
      return character;
    },
  );
}

export function toHex(bytes) {
  return Array.from(bytes, hexOf).join(" ");
}

export function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (/[^\da-f]/i.test(digits) || digits.length % 2) throw new Error("Expected pairs of hex digits, like 00 ff.");
  return digits.replace(/../g, byteOf);
}

export function percentEncoded(bytes) {
  return bytes.replace(/[^\w.~-]/g, (byte) => `%${hexOf(byte)}`);
}

/** The first key after all keys with this prefix, or null if there is none. */
export function prefixEnd(prefix) {
  const stem = prefix.replace(/\xff+$/, "");
  return stem ? stem.slice(0, -1) + String.fromCharCode(stem.charCodeAt(stem.length - 1) + 1) : null;
}
