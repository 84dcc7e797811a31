// What the user's token allows. The node enforces that; the console only uses it to offer the right things.

import { get } from "./api.js";
import { fromText } from "./bytes.js";
import { ETCD, baseOf, isProtected, isReserved } from "./spaces.js";

/** Pairs of kind and scope. Null if everything is allowed, or if the grants are not known yet. */
let grants = null;

/** Asks the node, and returns whether the grants have changed. */
export async function learnGrants(signal) {
  const [own, before] = [await get("v1/auth/self", {}, signal), JSON.stringify(grants)];
  const pair = (text) => fromText(text).match(/^(\S*) ?(.*)/s).slice(1);
  const all = own.grants.map(pair);
  grants = own.is_enforced && !all.some(([kind]) => kind === "admin") ? all : null;
  return JSON.stringify(grants) !== before;
}

export const isLimited = () => grants !== null;
export const scopesOf = (kind) => (grants ?? []).filter(([each]) => each === kind).map(([, scope]) => scope);

/** The prefixes that the user may `read` or `write` among the keys below `base`, in order. None lies in another. */
export function ownPrefixes(verb, base) {
  const all = scopesOf(base === ETCD ? `etcd-${verb}` : verb).map((scope) => base + scope);
  const kept = [];
  for (const each of all.sort()) if (!kept.length || !each.startsWith(kept.at(-1))) kept.push(each);
  return kept;
}

export const may = (verb, prefix) =>
  !isLimited() || ownPrefixes(verb, baseOf(prefix)).some((each) => prefix.startsWith(each));

/** Whether to offer writes to a key, or to all keys of a folder. The console's writes have conditions, so they need
    the grant to read too. */
export function mayChange(key) {
  if (isProtected(key)) return false;
  if (isLimited() && isReserved(key)) return reservedWrites().some((each) => key.startsWith(each));
  return may("write", key) && may("read", key);
}

const reservedWrites = () => [
  ...scopesOf("cache").map((cache) => `_cached/${cache}/`),
  ...scopesOf("gateway").map(() => "_gateway/answers/"),
];

/** Whether the user may create any key with this prefix. */
export const mayCreate = (prefix) =>
  [prefix, ...scopesOf("write"), ...scopesOf("read")].some((each) => each.startsWith(prefix) && mayChange(each));
