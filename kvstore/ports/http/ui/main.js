// The frame of the console: navigation, the state of the connection, and the choice of the page.
//
// A page is a function that takes `{name, query, signal, report}` and returns its content. `query` holds bytes,
// `signal` aborts when the user leaves, and `report(error)` shows an error above the page, or none for null.

import { activity } from "./activity.js";
import { get, node, token } from "./api.js";
import { audit } from "./audit.js";
import { unescaped } from "./bytes.js";
import { caches } from "./caches.js";
import { h, patch } from "./dom.js";
import { experiments } from "./experiments.js";
import { clock, duration } from "./format.js";
import { isLimited, learnGrants } from "./grants.js";
import { queue } from "./jobs.js";
import { key } from "./key.js";
import { keys } from "./keys.js";
import { lease, leases } from "./leases.js";
import { poll } from "./live.js";
import { locks } from "./locks.js";
import { overview } from "./overview.js";
import { SET_ASIDE, address, brief, button, empty, heading, muted, problem, reopen } from "./parts.js";
import { offers } from "./places.js";
import { policies } from "./policies.js";
import { queues } from "./queues.js";
import { redis, redisKey } from "./redis.js";
import { signIn, userOf } from "./sign_in.js";
import { tokens } from "./tokens.js";

const PAGES = new Map(
  Object.entries({
    ...{ overview, keys, key, redis, redisKey, leases, lease, locks },
    ...{ policies, caches, experiments, tokens, activity, queues, queue, audit },
  }),
);
const MENU = {
  overview: "Overview",
  keys: "Keys",
  leases: "Leases",
  locks: "Locks",
  policies: "Rate limits",
  caches: "Caches",
  experiments: "Experiments",
  tokens: "Gateway tokens",
  activity: "Activity",
  queues: "Queues",
  audit: "Audit",
};
const LISTED_IN = { key: "keys", redis: "keys", redisKey: "keys", lease: "leases", queue: "queues" };
const THEME = "kvstore.theme";
const THEMES = ["system", "light", "dark"];
const INFO_MS = 3000;
const OTHERS_MAX = 8;
const TITLE_CHARACTERS_MAX = 80;

const [main, nav, session, connection, standby] = ["main", "nav", "#session", "#connection", "#standby"].map((each) =>
  document.querySelector(each),
);
/** Whose page this is. Another user gets a new page, so that nothing of this one reaches them. */
const user = userOf(token.get());
let visit = new AbortController();
let info = null;
let routes = null;
let isSigningIn = false;

function show() {
  const [, name, search] = location.hash.match(/^#\/(\w+)\??(.*)/s) ?? [, isLimited() ? "keys" : "overview", ""];
  const signal = leave();
  const errors = h("div.errors", { role: "alert" });
  // A page that was drawn under other grants may show or offer what is now refused.
  const checkGrants = async (until) => (await learnGrants(until)) && show();
  const report = (error) => {
    // The banner already says that the node is unreachable.
    patch(errors, error?.code !== "unreachable" && problem(error), error?.grant && offers());
    if (error?.grant) checkGrants(signal).catch(() => {});
  };
  const section = LISTED_IN[name] ?? name;
  const link = ([each, title], at) =>
    h(
      "a",
      { href: address(each), "aria-current": each === section && "page" },
      title,
      at < 10 && h("kbd", { "aria-hidden": "true" }, (at + 1) % 10),
    );
  patch(nav, Object.entries(MENU).map(link));
  main.replaceChildren();
  try {
    const query = Object.fromEntries([...new URLSearchParams(search)].map(([each, text]) => [each, unescaped(text)]));
    const [first, ...rest] = (PAGES.get(name) ?? missing)({ name, query, signal, report });
    patch(main, first, errors, rest);
  } catch (error) {
    patch(main, problem(error));
  }
  poll({ signal, report() {} }, INFO_MS, async (polling) => {
    info = await get("v1/info", {}, polling);
    showSession();
    patch(standby, info.standby && standbyText(info.standby));
    routes ??= await get("v1/routes", {}, polling);
    await checkGrants(polling);
  });
  showSession();
}

/** Learns the grants first, so that the page asks for nothing that is refused. If that fails, `show` tries again. */
async function start() {
  const signal = leave();
  await learnGrants(signal).catch(() => {});
  if (!signal.aborted) show();
}

function standbyText({ source, lag_s: lag }) {
  const state = lag === null ? ", and has no whole copy yet." : `, ${duration(1000 * lag)} behind it.`;
  return [h("strong", "Read-only. "), "This cluster is a standby of ", brief(source), state];
}

const missing = () => [heading("No such page"), empty("Choose one from the menu.")];

/** Ends the current page, and returns the signal of the next. */
function leave() {
  visit.abort();
  visit = new AbortController();
  isSigningIn = false;
  return visit.signal;
}

function showSession() {
  const theme = localStorage.getItem(THEME) ?? THEMES[0];
  const nextTheme = () => {
    localStorage.setItem(THEME, THEMES[(THEMES.indexOf(theme) + 1) % THEMES.length]);
    showSession();
  };
  const signOut = () => {
    token.forget();
    location.reload();
  };
  document.documentElement.dataset.theme = theme;
  const title = main.querySelector("h1")?.textContent.slice(0, TITLE_CHARACTERS_MAX);
  document.title = [title, info?.cluster, "kvstore"].filter(Boolean).join(" · ");
  patch(
    session,
    h("p", info && [h("strong", info.cluster), muted(`node ${info.node} · ${info.version}`)]),
    button(`Theme: ${theme}`, nextTheme, "link"),
    token.get() && button(`Sign out ${userOf(token.get())}`, signOut, "link"),
  );
}

node.addEventListener("unauthenticated", () => {
  if (isSigningIn) return;
  leave();
  isSigningIn = true;
  for (const each of document.querySelectorAll("dialog")) each.close(SET_ASIDE);
  const onSignedIn = async () => {
    if (userOf(token.get()) !== user) {
      for (const each of document.querySelectorAll("dialog")) each.remove();
      return location.reload();
    }
    await start();
    if (!isSigningIn) document.querySelectorAll("dialog").forEach(reopen);
  };
  main.replaceChildren(signIn(onSignedIn, user));
  main.querySelector("input").focus();
  showSession();
});

node.addEventListener("up", () => connection.replaceChildren());
node.addEventListener("down", () => {
  if (connection.hasChildNodes()) return;
  const since = `${info ? `Node ${info.node}` : "The node"} has not answered since ${clock(new Date())}.`;
  const isOtherMachine = ({ id }) => !id.includes("+") && id !== info.node.split("+")[0];
  const others = (routes?.nodes ?? []).filter((each) => isOtherMachine(each) && each.client);
  const link = ({ id, client, tls }) => [" ", h("a", { href: `${tls ? "https" : "http"}://${client}/ui/` }, id)];
  patch(
    connection,
    h("strong", since),
    " What you see may be out of date. The console goes on when the node is back.",
    others.length > 0 && [" Other nodes:", others.slice(0, OTHERS_MAX).map(link)],
    others.length > OTHERS_MAX && ` and ${others.length - OTHERS_MAX} more`,
  );
});

addEventListener("hashchange", () => {
  for (const each of document.querySelectorAll("dialog")) each.close();
  show();
  scrollTo(0, 0);
  main.focus({ preventScroll: true });
});

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, textarea, select, dialog")) return;
  const target =
    event.key === "/" ? main.querySelector("input") : /^\d$/.test(event.key) && nav.children["1234567890".indexOf(event.key)];
  if (!target) return;
  event.preventDefault();
  target.focus();
  if (target.href) target.click();
  else target.select();
});

// Without rawJSON, revisions above 2^53 would be rounded, and a condition could name the wrong one.
if (JSON.rawJSON) start();
else patch(main, empty("The console needs a newer browser, one that has JSON.rawJSON."));
