// Keeps pages up to date, at a bounded cost for the node. A hidden tab sends nothing and holds no connection.

import { parse, stream } from "./api.js";

const RETRY_MS = 2000;
const PROBE_MS = 5000;
/** A watch that brings more than this in one second pauses for `FLOOD_PAUSE_MS`. */
const CHANGES_PER_S_MAX = 50;
const CHARACTERS_PER_S_MAX = 2 << 20;
const FLOOD_PAUSE_MS = 10_000;
/** The share of the time that a page may spend on reading again after changes, and how much it may save up. */
const REFRESH_SHARE = 0.01;
const SAVED_MS_MAX = 400;
const REFRESH_PAUSE_MS_MAX = 8000;

function sleep(ms, signal) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, signal.aborted ? 0 : ms);
    signal.addEventListener("abort", end);
  });
}

/** Calls `start(signal)` whenever the tab becomes visible. That signal aborts when it is hidden again. */
function whileVisible(signal, start) {
  let shown;
  const onChange = () => {
    shown?.abort();
    shown = new AbortController();
    if (!document.hidden) start(AbortSignal.any([signal, shown.signal]));
  };
  document.addEventListener("visibilitychange", onChange, { signal });
  onChange();
}

/** Runs `load`, and passes its error, or null, to `report`. Returns that too. */
async function attempt(load, signal, report) {
  const error = await load(signal).then(
    () => null,
    (thrown) => thrown,
  );
  if (!signal.aborted) report(error);
  return error;
}

/** Calls `load(signal)` again and again, `everyMs` after it has ended. */
export function poll(page, everyMs, load) {
  whileVisible(page.signal, async (signal) => {
    while (!signal.aborted) {
      const error = await attempt(load, signal, page.report);
      if (isFinal(error)) return;
      await sleep(error ? RETRY_MS : everyMs, signal);
    }
  });
}

/** Calls `load(signal)` until it has succeeded. */
export function once(page, load) {
  const done = new AbortController();
  poll({ ...page, signal: AbortSignal.any([page.signal, done.signal]) }, 0, async (signal) => {
    await load(signal);
    page.report(null);
    done.abort();
  });
}

/** Repeating a refused request would only fill the node's audit log. */
const isFinal = (error) => [400, 401, 403].includes(error?.status);

/** Watches the keys that `query` names, and calls `load(signal)` at the start and after changes.
    `onChange(event)` returns whether the change needs that. `onState` gets "live", "busy" or "broken".
    A node without a majority keeps a watch open, so `probe(signal)` must be a read that needs the majority. */
export function follow(page, query, { load, probe, onChange, onState }) {
  whileVisible(page.signal, async (signal) => {
    // `failure` is that of the last read: null if there was none, and undefined before the first read.
    let watchState, failure;
    const tell = (state) => {
      watchState = state;
      if (failure || (state && (state !== "live" || failure === null))) onState(failure ? "broken" : state);
    };
    const report = (error) => {
      page.report((failure = error));
      tell(watchState);
    };
    const refresh = paced(() => attempt(load, signal, report), signal);
    const keepProbing = async () => {
      for (await sleep(PROBE_MS, signal); !signal.aborted; await sleep(PROBE_MS, signal)) {
        if (failure === null && (await attempt(probe, signal, (error) => error && report(error)))) refresh();
      }
    };
    keepProbing();
    signal.addEventListener("abort", () => onState("broken"));
    while (!signal.aborted) {
      let state = "broken";
      try {
        state = await watch(query, signal, (event) => {
          // Reading after the watch has started leaves no gap in which a change could be missed.
          if (event.type === "start") tell("live");
          if (event.type === "start" || ("revision" in event && onChange(event))) refresh();
        });
      } catch (error) {
        if (signal.aborted) return;
        tell(state);
        if (isFinal(error)) return report(error);
        // The keys may be readable although the node takes no more watches.
        refresh();
      }
      if (!signal.aborted) tell(state);
      await sleep(state === "busy" ? FLOOD_PAUSE_MS : RETRY_MS, signal);
    }
  });
}

async function watch(query, signal, onEvent) {
  let rest = "";
  let second = { at: -Infinity };
  for await (const text of stream("v1/watch", query, signal)) {
    if (performance.now() - second.at > 1000) second = { at: performance.now(), changes: 0, characters: 0 };
    const lines = (rest + text).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      onEvent(parse(line));
      second.characters += line.length;
      if (++second.changes > CHANGES_PER_S_MAX || second.characters > CHARACTERS_PER_S_MAX) return "busy";
    }
  }
  return "broken";
}

/** Returns a function that asks for a run of `work`. Runs do not overlap, and a failed one is repeated. */
function paced(work, signal) {
  let [isWanted, isRunning, savedMs, countedAt] = [false, false, SAVED_MS_MAX, performance.now()];
  return async () => {
    isWanted = true;
    if (isRunning) return;
    isRunning = true;
    while (isWanted && !signal.aborted) {
      isWanted = false;
      const startedAt = performance.now();
      savedMs = Math.min(SAVED_MS_MAX, savedMs + (startedAt - countedAt) * REFRESH_SHARE);
      const error = await work();
      const isDone = !error || isFinal(error);
      countedAt = performance.now();
      savedMs = Math.max(-REFRESH_PAUSE_MS_MAX * REFRESH_SHARE, savedMs - (countedAt - startedAt));
      isWanted ||= !isDone;
      await sleep(isDone ? Math.max(100, -savedMs / REFRESH_SHARE) : RETRY_MS, signal);
    }
    isRunning = false;
  };
}
