// The parts that pages are made of.

import { stringify } from "./api.js";
import { INVISIBLE, escapeCharacter, escaped, unescaped } from "./bytes.js";
import { h, patch } from "./dom.js";
import { count, duration, plural } from "./format.js";
import { ownName } from "./spaces.js";

const CELL_CHARACTERS_MAX = 300;
const NAME_CHARACTERS_MAX = 80;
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

/** If `act(event)` returns a promise, the button is busy until that settles, and ignores clicks. */
export function button(text, act, kind = "plain") {
  const onclick = (event) => {
    const element = event.currentTarget;
    const work = !element.ariaBusy && act(event);
    if (!(work instanceof Promise)) return;
    element.ariaBusy = "true";
    work.finally(() => (element.ariaBusy = null));
  };
  return h(`button.${kind}`, { type: "button", onclick }, text);
}

export function card(title, ...content) {
  return h("section.card", { "aria-label": title }, title && h("h2", title), content);
}

/** Shows a key or a name. Each segment is isolated, so that right-to-left letters cannot reorder them. The middle
    of a long name is folded: the style sheet hides it, but it can be copied, and screen readers have it. */
export function name(bytes, charactersMax = NAME_CHARACTERS_MAX) {
  const segments = (text) =>
    text.split(/(\/)/).map((part, at) => (at % 2 ? part : part && h("bdi", { dir: "ltr" }, part)));
  const characters = [...escaped(bytes)];
  const piece = (start, end) => segments(characters.slice(start, end).join(""));
  if (characters.length <= charactersMax) return h("code.name", piece(0));
  const [head, tail] = [Math.floor(charactersMax * 0.55), -Math.floor(charactersMax * 0.35)];
  return h("code.name", { title: escaped(bytes) }, piece(0, head), h("span.folded", piece(head, tail)), piece(tail));
}

/** A name outside of a link. If it is long, a click or Tab unfolds it. */
export function unfolding(bytes) {
  const element = name(bytes);
  if (element.title) element.tabIndex = 0;
  return element;
}

export const keyLink = (key, charactersMax) =>
  h("a", { href: address("key", { key }) }, name(ownName(key), charactersMax));
/** etcd's leases have no page. */
export const leaseLink = (id) =>
  id.startsWith("{etcd}") ? name(id.replace("{etcd}", "")) : h("a", { href: address("lease", { id }) }, name(id));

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
  return all.length > 0 && h("div.chips", all.slice(0, CHIPS_MAX).map(brief), andMore(all.length - CHIPS_MAX));
}

/** Ends a list that leaves `number` items out. */
export const andMore = (number) => number > 0 && muted(`and ${count(number)} more`);

/** The time to live of an item that has `expiresAt`, or else null. It counts down. */
export const countdown = ({ expiresAt }) =>
  expiresAt && h("span", { "data-expires-at": expiresAt }, duration(expiresAt - Date.now()));

setInterval(() => {
  for (const each of document.querySelectorAll("[data-expires-at]")) {
    patch(each, duration(each.dataset.expiresAt - Date.now()));
  }
}, 1000);

/** A column whose title begins with "#" holds numbers. `nothing` is shown if there are no rows.
    `idColumns` are the indexes of the columns whose texts tell a row from the others, also after a refresh. */
export function table(columns, rows, nothing, idColumns = [0]) {
  if (!rows.length) return empty(nothing);
  const titles = columns.map((title) => title.replace("#", ""));
  const style = (at) => ({ class: columns[at].startsWith("#") && "number" });
  const head = h(
    "tr",
    titles.map((title, at) => h("th", { scope: "col", ...style(at) }, title)),
  );
  const body = rows.map((contents) => {
    const cells = contents.map((cell, at) => h("td", { "data-title": titles[at], ...style(at) }, cell));
    return h("tr", { "data-id": idColumns.map((at) => cells[at].textContent).join("\n") }, cells);
  });
  return h("div.scroll", h(columns.length > 3 ? "table.wide" : "table", h("thead", head), h("tbody", body)));
}

export function facts(pairs) {
  return h(
    "dl",
    Object.entries(pairs).map(([term, value]) => h("div", h("dt", term), h("dd", value))),
  );
}

/** Links to the first page of a list and to the next, which begins at `next`. `previous()`, if the list has it, gives
    the start of the page before this one. */
export function pager(page, next, { onward = "Next page", previous } = {}) {
  const link = (text, start) => h("a.button", { href: address(page.name, { ...page.query, start }) }, text);
  const back = () =>
    previous().then(
      (start) => go(page.name, { ...page.query, start }),
      (error) => page.signal.aborted || page.report(error),
    );
  const backward = page.query.start && [link("First page"), previous && button("Previous page", back)];
  return (backward || next) && h("div.pager", backward, next && link(onward, next));
}

/** The `table` of what a search has found, if anything, and how far it has come. `isFull` says that it stopped for
    lack of room on the page. */
export function searchResult(page, table, { next, isWhole, isFull, searched }) {
  const among = searched === undefined ? "" : ` among ${plural(searched, "key")}`;
  const further = next ? " There are more to search." : "";
  const none = `No ${page.query.start ? "further " : ""}name matches${among}.${further}`;
  const outcome = table ? !isFull && `This is all${among}.${further}` : none;
  return [
    table,
    h(`p.${table ? "progress" : "empty"}`, { role: "status" }, isWhole ? outcome : `Searching${among}…`),
    isWhole && pager(page, next, isFull ? {} : { onward: "Search further" }),
  ];
}

export function problem(error) {
  if (!error) return null;
  if (error.grant) return h("p.notice.warning", "Your token lacks the grant ", h("code", error.grant), ".");
  return h(
    "p.notice.bad",
    error.message.replace(/^./, (first) => first.toUpperCase()),
    [503, 504].includes(error.status) && ". The node may be cut off from the majority: see the overview.",
  );
}

export function input(label, attributes, tag = "input") {
  return h("label", h("span", label), h(tag, { autocomplete: "off", spellcheck: "false", ...attributes }));
}

/** `submit(fields, button)` may return what to show below the form. So is an error that it throws. Until then the
    form is busy: its buttons are disabled, and a dialog around it can be neither changed nor closed. */
export function form(kind, content, submit) {
  const outcome = h("div.outcome", { role: "status" });
  const onsubmit = async (event) => {
    event.preventDefault();
    const [fields, focused] = [Object.fromEntries(new FormData(element)), document.activeElement];
    const controls = element.querySelectorAll("button:enabled, dialog :is(input, textarea):enabled");
    const setBusy = (isBusy) => {
      element.ariaBusy = isBusy ? "true" : null;
      element.closest("dialog")?.setAttribute("closedby", isBusy ? "none" : "closerequest");
      for (const each of controls) each.disabled = isBusy;
    };
    setBusy(true);
    outcome.replaceChildren();
    try {
      patch(outcome, await submit(fields, event.submitter));
    } catch (error) {
      patch(outcome, problem(error));
    }
    setBusy(false);
    // A disabled control has lost the focus.
    if ([...controls].includes(focused)) (element.querySelector("[autofocus]") ?? focused).focus();
  };
  const element = h(`form.${kind}`, { onsubmit }, content, outcome);
  return element;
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

/** Opens a modal dialog, which Escape closes unless its form is busy. While `hasDraft()`, closing it or the tab takes
    a question. The form's `submit` ends it with `close(DONE)`. */
export function dialog(title, content, hasDraft = () => false) {
  const isBusy = () => Boolean(element.querySelector("form[aria-busy]"));
  const onUnload = (event) => element.isConnected && (hasDraft() || isBusy()) && event.preventDefault();
  // Not every way of closing a dialog can be prevented, so it is opened again instead.
  const onclose = () => {
    if (element.returnValue === SET_ASIDE && hasDraft()) return;
    if (!element.returnValue && (isBusy() || (hasDraft() && !window.confirm("Discard what you have typed?")))) {
      return reopen(element);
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

export const closer = (text, attributes) =>
  h("button", { type: "button", onclick: (event) => event.target.closest("dialog").close(), ...attributes }, text);

/** Asks before `action()` changes something. The other button is "Close", which is true whatever the `verb` is, and
    after any outcome. It has the focus.

    The dialog closes when `action` has ended. If that throws, the dialog shows the error, and the user can try again.
    If it returns a text or elements, these take the place of the question, as in "It was already gone." */
export function confirm(title, text, verb, action) {
  const [question, yes] = [h("p", text), h("button.danger", verb)];
  const submit = async () => {
    const report = await written(action);
    if (!report) return element.close(DONE);
    question.hidden = yes.hidden = true;
    return report;
  };
  const content = [question, h("div.actions", closer("Close", { autofocus: true }), yes)];
  const element = dialog(title, form("stack.question", content, submit));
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
