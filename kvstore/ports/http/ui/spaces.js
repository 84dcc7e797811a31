// The API shows etcd's keys below a reserved prefix. The console lists them like any others, and hides that prefix.

export const ETCD = "_etcd/{etcd}/";

/** The hidden beginning of a key or prefix. */
export const baseOf = (key) => (key.startsWith(ETCD) ? ETCD : "");
/** A key as its own clients know it. */
export const ownName = (key) => key.slice(baseOf(key).length);
export const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);
