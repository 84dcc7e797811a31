// The parts that pages are made of.

import { stringify } from "./api.js";
import { INVISIBLE, escapeCharacter, escaped, unescaped } from "./bytes.js";
import { h, patch } from "./dom.js";

const CELL_CHARACTERS_MAX = 300;
const CHIPS_MAX = 20;

/** The address of a page. The values of `query` are bytes; empty ones are left out. */
export function address(page, query = {}) {
  const pairs = Object.entries(query).filter(([, bytes]) => bytes);
  const search = new URLSearchParams(pairs.map(([name, bytes]) => [name, escaped(bytes)])).toString();
  return `#/${page}${search && "?"}${search}`;
}

export function go(page, query) {
  const hash = address(page, query);
  if (location.hash === hash) dispatchEvent(new HashChangeEvent("hashchange"));
  else location.hash = hash;
}

export const heading = (title, ...actions) => h("header.heading", h("h1", title), h("div.actions", actions));
export const badge = (tone, text) => h(`span.badge.${tone}`, text);
export const muted = (...content) => h("span.muted", content);
export const empty = (...content) => h("p.empty", content);
export const button = (text, onclick, kind = "plain") => h(`button.${kind}`, { type: "button", onclick }, text);

export function card(title, ...content) {
  return h("section.card", { "aria-label": title }, title && h("h2", title), content);
}

/** Shows a key or a name. Each segment is isolated, so that right-to-left letters cannot reorder them. */
export function name(bytes) {
  return h(
    "code.name",
    escaped(bytes)
      .split(/(\/)/)
      .map((part, at) => (at % 2 ? part : part && h("bdi", { dir: "ltr" }, part))),
  );
}

export const keyLink = (key) => h("a", { href: address("key", { key }) }, name(key));
export const leaseLink = (id) => h("a", { href: address("lease", { id }) }, name(id));

/** Shows any part of a document in one short line. */
export function brief(value) {
  if (value === undefined || value === null) return muted("–");
  const text = typeof value === "string" ? value : stringify(value);
  const cut = text.length > CELL_CHARACTERS_MAX ? `${text.slice(0, CELL_CHARACTERS_MAX)}…` : text;
  return h("bdi.brief", { dir: "ltr" }, cut.replace(INVISIBLE, escapeCharacter));
}

/** Shows a part of a document that is a list, or may be a single value. */
export function list(values) {
  const all = [values].flat();
  return all.length > 0 && h("div.chips", all.slice(0, CHIPS_MAX).map(brief), all.length > CHIPS_MAX && "…");
}

/** A column whose title begins with "#" holds numbers. `nothing` is shown if there are no rows. */
export function table(columns, rows, nothing) {
  if (!rows.length) return empty(nothing);
  const titles = columns.map((title) => title.replace("#", ""));
  const style = (at) => ({ class: columns[at].startsWith("#") && "number" });
  const head = h(
    "tr",
    titles.map((title, at) => h("th", { scope: "col", ...style(at) }, title)),
  );
  const body = rows.map((cells) =>
    h(
      "tr",
      cells.map((cell, at) => h("td", { "data-title": titles[at], ...style(at) }, cell)),
    ),
  );
  return h("div.scroll", h(columns.length > 3 ? "table.wide" : "table", h("thead", head), h("tbody", body)));
}

export function facts(pairs) {
  return h(
    "dl",
    Object.entries(pairs).map(([term, value]) => h("div", h("dt", term), h("dd", value))),
  );
}

/** Links to the first page of a list and to the next, which begins at `next`. */
export function pager(page, next) {
  const link = (text, start) => h("a.button", { href: address(page.name, { ...page.query, start }) }, text);
  return (
    (page.query.start || next) &&
    h("div.pager", page.query.start && link("First page"), next && link("Next page", next))
  );
}

export function problem(error) {
  if (!error) return null;
  const hint = ["read", "lock"].includes(error.grant) && " If it has that grant for a prefix, enter the prefix.";
  if (error.grant) return h("p.notice.warning", "Your token lacks the grant ", h("code", error.grant), ".", hint);
  return h(
    "p.notice.bad",
    error.message.replace(/^./, (first) => first.toUpperCase()),
    [503, 504].includes(error.status) && ". The node may be cut off from the majority: see the overview.",
  );
}

export function input(label, attributes, tag = "input") {
  return h("label", h("span", label), h(tag, { autocomplete: "off", spellcheck: "false", ...attributes }));
}

/** `submit(fields, button)` may return what to show below the form. So is an error that it throws. */
export function form(kind, content, submit) {
  const outcome = h("div.outcome", { role: "status" });
  let isBusy = false;
  const onsubmit = async (event) => {
    event.preventDefault();
    if (isBusy) return;
    isBusy = true;
    outcome.replaceChildren();
    try {
      patch(outcome, await submit(Object.fromEntries(new FormData(event.target)), event.submitter));
    } catch (error) {
      patch(outcome, problem(error));
    } finally {
      isBusy = false;
    }
  };
  return h(`form.${kind}`, { onsubmit }, content, outcome);
}

/** Narrows the page to the names with a prefix. */
export function prefixForm(page, ...more) {
  const { prefix = "", start: _, ...rest } = page.query;
  const attributes = { name: "prefix", value: escaped(prefix), placeholder: "Press / to type" };
  const content = [input("Prefix", attributes), h("button", "Show"), more];
  return form("bar", content, (fields) => go(page.name, { ...rest, prefix: unescaped(fields.prefix) }));
}

/** Reasons to close a dialog: its work is done, or it waits out of sight for `reopen`. */
export const [DONE, SET_ASIDE] = ["done", "set aside"];

/** Opens a modal dialog, which Escape closes. While `hasDraft()`, closing it or the tab takes a question. */
export function dialog(title, content, hasDraft = () => false) {
  const onUnload = (event) => hasDraft() && event.preventDefault();
  // Not every way of closing a dialog can be prevented, so it is opened again instead.
  const onclose = () => {
    if (element.returnValue !== DONE && hasDraft()) {
      if (element.returnValue === SET_ASIDE) return;
      if (!window.confirm("Discard what you have typed?")) return reopen(element);
    }
    removeEventListener("beforeunload", onUnload);
    element.remove();
  };
  const element = h("dialog", { "aria-label": title, onclose }, h("h2", title), content);
  addEventListener("beforeunload", onUnload);
  document.body.append(element);
  element.showModal();
  return element;
}

export function reopen(element) {
  element.returnValue = "";
  element.showModal();
}

export const cancel = () => button("Cancel", (event) => event.target.closest("dialog").close());

/** Asks before `action` destroys something. The focus starts on Cancel. */
export function confirm(title, text, verb, action) {
  const content = [h("p", text), h("div.actions", cancel(), h("button.danger", verb))];
  const element = dialog(
    title,
    form("stack", content, async () => {
      await written(action);
      element.close();
    }),
  );
}

/** Runs a write. If its answer is lost, the error says that it may have happened. */
export async function written(write) {
  try {
    return await write();
  } catch (error) {
    if (error.code !== "unreachable" && error.code !== "outcome-unknown") throw error;
    throw new Error(`The change may or may not have been made: ${error.message}.`);
  }
}

const WATCH_STATES = {
  live: ["good", "Live"],
  busy: ["warning", "Too many changes: sampling"],
  broken: ["quiet", "Not live"],
};
export const watchState = (state) => badge(...WATCH_STATES[state]);
