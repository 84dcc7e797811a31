// The API shows etcd's keys below a reserved prefix. The console lists them like any others, and hides that prefix.

export const ETCD = "_etcd/{etcd}/";

/** The hidden beginning of a key or prefix. */
export const baseOf = (key) => (key.startsWith(ETCD) ? ETCD : "");
/** A key as its own clients know it. */
export const ownName = (key) => key.slice(baseOf(key).length);
export const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);

/** The reserved keys that a put cannot write, by their prefix, and what changes them. */
const COMMANDS = new Map([
  ["_limits/", "kvctl limit apply"],
  ["_experiments/", "kvctl experiment apply"],
  ["_caches/", "kvctl cache"],
  ["_locks/", "kvctl lock"],
  ["_elections/", "kvctl elect"],
  ...["d/{", "h/{", "i/{", "p/", "q/{", "s/{", "x/{"].map((kind) => [`_kvstore/queues/${kind}`, "kvctl queue"]),
]);
export const commandOf = (key) => [...COMMANDS].find(([prefix]) => key.startsWith(prefix))?.[1];
/** Whether puts and deletes are refused for this key or prefix, whatever the grants. */
export const isProtected = (key) =>
  Boolean(commandOf(key)) || key.startsWith(ETCD) || /^_redis\/\{db(\d|1[0-5])\}\//.test(key);
/** Whether the key needs the grant of a feature. No grant to `read` or `write` covers it. */
export const isReserved = (key) =>
  /^_(cached|caches|elections|etcd|experiments|gateway|kvstore\/queues|limits|locks|redis)\//.test(key);
