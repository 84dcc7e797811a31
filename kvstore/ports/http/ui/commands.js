// Command lines that a user can paste into a POSIX shell.

import { h } from "./dom.js";

const quoted = (text) => (/^[\w%+,./:@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

/** `line` is a command with its options, and is trusted. `operands` are any printable text. */
export function command(line, ...operands) {
  const dashes = operands.some((each) => each.startsWith("-")) ? ["--"] : [];
  return h("code.command", [line, ...dashes, ...operands.map(quoted)].join(" "));
}
