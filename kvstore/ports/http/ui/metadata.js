// The fields of the editor beside the value: content type, time to live and lease. A put replaces all three, so
// those that the user has not changed are copied: from the version that is restored, or else from the revision that
// the put replaces.

import { h } from "./dom.js";
import { duration } from "./format.js";
import { brief, countdown, input, leaseLink, muted } from "./parts.js";

/** A key with less time left counts as expired: what is saved would be gone before anyone saw it. */
const LEFT_MS_MIN = 1000;
const FOR_EVER = "for ever";

const leftMs = (item) => (item?.expiresAt ? item.expiresAt - Date.now() : null);

export const metadataFacts = (item) => ({
  "Content type": brief(item.content_type),
  "Time to live": countdown(item) ?? muted("–"),
  Lease: item.lease ? leaseLink(item.lease) : muted("–"),
});

/** `earlier` is the version to restore, if any. */
export function metadataInputs(first, earlier) {
  const element = h(
    "div.fields",
    input("Content type", { name: "type", placeholder: "none" }),
    input("Time to live", { name: "ttl", placeholder: `${FOR_EVER}, or like 2 hours` }),
    input("Lease", { name: "lease", placeholder: "none" }),
  );
  const [type, ttl, lease] = element.querySelectorAll("input");
  // What the console has put into each field. Null once the field is the user's for good.
  const filled = new Map([type, ttl, lease].map((each) => [each, ""]));
  const isChanged = (each) => each.value.trim() !== filled.get(each);
  const fill = (each, text) => filled.set(each, isChanged(each) ? null : (each.value = text));
  let source;

  /** Makes the unchanged fields those of `item`, which may be null. Those of a restore stay as they are. */
  const follow = (item) => {
    source = earlier ?? item;
    fill(type, source?.content_type ?? "");
    fill(ttl, source?.expiresAt ? duration(leftMs(source)).replaceAll(",", "") : "");
    fill(lease, source?.lease ?? "");
  };

  /** If the time to live that would be kept has run out, makes the user enter one, and returns true. */
  const askIfExpired = () => {
    if (isChanged(ttl) || (leftMs(source) ?? Infinity) >= LEFT_MS_MIN) return false;
    // An empty field is refused, so that a second press cannot make the key permanent.
    Object.assign(ttl, { value: "", required: true, placeholder: `type "${FOR_EVER}", or like 2 hours` });
    filled.set(ttl, null);
    return true;
  };

  const read = () => {
    const typed = ttl.value.trim().replace(/\s+/g, " ").toLowerCase();
    const kept = source?.expiresAt && `${leftMs(source)}ms`;
    return {
      content_type: (isChanged(type) ? type.value.trim() : source?.content_type) || undefined,
      ttl: (isChanged(ttl) ? typed !== FOR_EVER && typed : kept) || undefined,
      lease: (isChanged(lease) ? lease.value.trim() : source?.lease) || undefined,
    };
  };

  follow(first);
  return { element, follow, askIfExpired, read, isChanged: () => [type, ttl, lease].some(isChanged) };
}
