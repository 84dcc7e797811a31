// What the lists of queues, locks, leases, tokens and documents share.

import { h } from "./dom.js";
import { poll } from "./live.js";
import { button, closer, countdown, dialog, name } from "./parts.js";
import { inline, viewer } from "./value.js";

const EXCERPT_BYTES_MAX = 200;

/** Like `poll`. Returns a function that loads at once, and leaves the page's forms and scroll position alone.
    A dialog awaits it, so that the rows have moved before the pointer is back on them. */
export function refreshed(page, everyMs, load) {
  let round;
  const refresh = () => {
    round?.abort();
    round = new AbortController();
    if (page.signal.aborted) return;
    const signal = AbortSignal.any([page.signal, round.signal]);
    const { promise, resolve } = Promise.withResolvers();
    const report = (error) => {
      page.report(error);
      resolve();
    };
    signal.onabort = () => resolve();
    poll({ ...page, signal, report }, everyMs, load);
    return promise;
  };
  refresh();
  return refresh;
}

/** Says why a page of a list is empty. `none` is shown only if neither a prefix nor paging is the reason. */
export function whyEmpty(page, next, noun, none) {
  const { prefix, start } = page.query;
  if (next) return `No ${noun} is on this page. The next may have some.`;
  if (start) return `No further ${noun} follows the earlier pages.`;
  return prefix ? [`No ${noun} begins with `, name(prefix), "."] : none;
}

/** A time that was `ms` when it was read just now. It counts down. */
export const left = (ms) => countdown({ expiresAt: Date.now() + ms });

/** Names the nodes that a report lacks. */
export function unanswered(nodes) {
  const text = `Not included, because they did not answer: ${nodes.join(", ")}.`;
  return h("div", nodes.length > 0 && h("p.notice.warning", text));
}

/** A value in a cell. Of a long one it has the beginning, and a button that shows all of it under `title`. */
export function excerpt(bytes, title) {
  const beginning = inline({ value_b64: btoa(bytes.slice(0, EXCERPT_BYTES_MAX)), size: bytes.length });
  const open = () => {
    const { element, show } = viewer();
    show(bytes);
    inspect(title, element);
  };
  return [beginning, bytes.length > EXCERPT_BYTES_MAX && [" ", button("Show all", open, "link")]];
}

/** Opens a dialog that only shows something. */
export function inspect(title, content) {
  dialog(title, h("div.stack.whole", content, h("div.actions", closer("Close", { autofocus: true }))));
}
