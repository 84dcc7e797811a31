// Requests to the node that served this page, with the user's token.

import { percentEncoded } from "./bytes.js";

/** Longer than the node's own deadline, so that its answer comes first if it is alive. */
const TIMEOUT_MS = 8000;
/** The node sends a line every 10 s. */
const SILENCE_MS = 25_000;
const TOKEN = "kvstore.token";

/** Dispatches "up" and "down" as the node answers or not, and "unauthenticated". */
export const node = new EventTarget();

/** The token lasts as long as the tab. It is not a cookie, so the browser never sends it for another site. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  set: (text) => sessionStorage.setItem(TOKEN, text),
  forget: () => sessionStorage.removeItem(TOKEN),
};

/** An error of the API, with the fields of its problem document. */
export class Problem extends Error {
  constructor(fields) {
    super(fields.detail ?? fields.errorDetails ?? fields.errorCode);
    Object.assign(this, fields);
  }
}

/** Like JSON.parse, but an integer that a number would round, such as a revision, becomes a BigInt. */
export function parse(text) {
  return JSON.parse(text, (_, value, { source }) =>
    Math.abs(typeof value === "number" && value) > Number.MAX_SAFE_INTEGER && /^-?\d+$/.test(source)
      ? BigInt(source)
      : value,
  );
}

export function stringify(content) {
  return JSON.stringify(content, (_, value) => (typeof value === "bigint" ? JSON.rawJSON(`${value}`) : value));
}

/** Encodes bytes as one segment of a path. */
export function segment(bytes) {
  if (bytes === "." || bytes === "..") throw new Error(`Browsers remove "${bytes}" from an address: use kvctl.`);
  return percentEncoded(bytes);
}

/** The values of `query` are bytes or numbers. Those that are null or undefined are left out. */
export async function get(path, query, signal) {
  return request("GET", path, { query, signal });
}

export async function request(method, path, { body, ...options } = {}) {
  return parse((await exchange(method, path, { json: stringify(body), ...options })).json);
}

/** Sends and returns JSON as text. `timeoutS` gives the node more time than it usually has. */
export async function exchange(method, path, { query, json, headers, timeoutS = 0, signal } = {}) {
  const signals = AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS + 1000 * timeoutS), signal].filter(Boolean));
  const timeout = timeoutS > 0 && { "KV-Timeout": `${timeoutS}s` };
  return reaching(signal, async () => {
    const response = await send(method, path, query, json, signals, { ...headers, ...timeout });
    return { json: await response.text(), headers: response.headers };
  });
}

/** Runs one operation on a key. A batch carries it, because a browser would change a path with the key "..". */
export async function operate(op, key, fields, signal) {
  const body = { ops: [{ op, key_b64: btoa(key), ...fields }] };
  const [result] = (await request("POST", "v1/batch", { body, signal })).results;
  if (result.code && result.code !== "key-not-found") throw new Problem(result);
  return result.status === 404 ? null : result;
}

/** Adds `expiresAt` to an item: the end of its time to live by the browser's clock, or null. */
export const withExpiry = (item, askedAt) => ({
  ...item,
  expiresAt: item.ttl_ms === null ? null : askedAt + item.ttl_ms,
});

/** Reads a key `withExpiry`, or null. */
export async function readKey(key, revision, signal) {
  const askedAt = Date.now();
  const item = await operate("get", key, { revision }, signal);
  return item && withExpiry(item, askedAt);
}

/** Reads a page of keys, each `withExpiry`. */
export async function readKeys(path, query, signal) {
  const askedAt = Date.now();
  const page = await get(path, query, signal);
  return { ...page, items: page.items.map((item) => withExpiry(item, askedAt)) };
}

/** Yields the text of a stream as it arrives. It throws if the stream falls silent. */
export async function* stream(path, query, signal) {
  const end = new AbortController();
  let timer = setTimeout(() => end.abort(), TIMEOUT_MS);
  try {
    const response = await reaching(signal, () =>
      send("GET", path, query, undefined, AbortSignal.any([signal, end.signal])),
    );
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (;;) {
      clearTimeout(timer);
      timer = setTimeout(() => end.abort(), SILENCE_MS);
      const { done, value } = await reader.read();
      if (done) return;
      yield value;
    }
  } finally {
    clearTimeout(timer);
    end.abort();
  }
}

async function send(method, path, query, body, signal, more) {
  const pairs = Object.entries(query ?? {}).filter(([, value]) => value !== null && value !== undefined);
  const search = pairs.map(([name, value]) => `${name}=${percentEncoded(`${value}`)}`).join("&");
  // X-Requested-With keeps the browser's own password dialog away.
  const headers = { "X-Requested-With": "console", ...more };
  if (token.get()) headers.Authorization = `Bearer ${token.get()}`;
  if (body !== undefined) headers["Content-Type"] = "application/json";
  // The address is relative, so that the console works below the path prefix of a proxy.
  const address = `../${path}${search && "?"}${search}`;
  const response = await fetch(address, { method, headers, body, signal, cache: "no-store" });
  if (response.ok) return response;
  if (response.headers.get("Content-Type")?.includes("json")) {
    const problem = new Problem(parse(await response.text()));
    if (problem.reason !== "standby" || headers["KV-Stale"]) throw problem;
    // Every page says that the cluster is a standby, and how far it is behind.
    return send(method, path, query, body, signal, { ...more, "KV-Stale": "1" });
  }
  if (response.status >= 502) throw new Error("a proxy cannot reach the node");
  throw new Problem({ detail: `a proxy answered ${response.status} ${response.statusText}` });
}

/** Runs `work`, and tells the listeners of `node` what its outcome says about the node. */
async function reaching(signal, work) {
  try {
    const result = await work();
    node.dispatchEvent(new Event("up"));
    return result;
  } catch (error) {
    signal?.throwIfAborted();
    const isAnswer = error instanceof Problem;
    node.dispatchEvent(new Event(isAnswer ? "up" : "down"));
    if (error.status === 401) node.dispatchEvent(new Event("unauthenticated"));
    throw isAnswer ? error : new Problem({ code: "unreachable", detail: "the node does not answer" });
  }
}
