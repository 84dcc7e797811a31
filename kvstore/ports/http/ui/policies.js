// The page "Rate limits": the policies, whom they reject, and a form that tries a check.

import { get } from "./api.js";
import { fromText } from "./bytes.js";
import { checkForm, trySubject } from "./checks.js";
import { command } from "./commands.js";
import { documentPage, documentTable } from "./documents.js";
import { h, patch } from "./dom.js";
import { count } from "./format.js";
import { isLimited } from "./grants.js";
import { unanswered } from "./lists.js";
import { poll } from "./live.js";
import { address, badge, brief, button, card, empty, heading, list, muted, name, table, unfolding } from "./parts.js";
import { ID_CHARACTERS } from "./tokens.js";

const PATH = "v1/limits/policies";
const EVERY_MS = 5000;

export function policies(page) {
  if (page.query.name) return documentPage(page, PATH, "Policy");
  const { listing } = documentTable(page, {
    path: PATH,
    noun: "policy",
    columns: ["Mode", "Limit", "Counted by", "Endpoints", "Algorithm", "Other rates"],
    cells: (policy) => [
      policy.error ? badge("bad", "unreadable") : policy.shadow ? badge("quiet", "shadow") : badge("good", "enforced"),
      brief(policy.error ?? `${policy.rate ?? "no limit"} / ${policy.period}`),
      list(policy.by ?? []),
      policy.endpoints?.length ? list(policy.endpoints) : muted("all"),
      [brief(policy.algorithm), /bucket/.test(policy.algorithm) && burstOf(policy)],
      list(Object.entries(policy.rates ?? {}).map(([who, rate]) => `${who} → ${rate ?? "none"}`)),
    ],
    none: ["No policies. ", command("kvctl limit apply limits.yaml"), " stores those of a file."],
  });
  const trial = card("Try a check", checkForm(page.query.key));
  // The form comes first for a link that tries a key, or the lists would push its verdict off the screen.
  return [heading("Rate limits"), page.query.key && trial, listing, rejections(page), !page.query.key && trial];
}

const burstOf = ({ burst, rate }) => (burst ?? rate) > 0 && [", burst ", brief(burst ?? rate)];

function rejections(page) {
  const content = h("div.stack");
  // The error above the page is that of the policies, which need a majority. These counts do not.
  const report = (error) => error && patch(content, empty(`The counts cannot be read: ${error.message}.`));
  if (isLimited()) patch(content, empty("Only administrators see whom the policies reject."));
  else {
    poll({ ...page, report }, EVERY_MS, async (signal) => {
      const { rejections: rows, missing } = await get("v1/activity", {}, signal);
      const help = "A shadow policy counts what it would reject. Rejections that a client repeats itself are left out.";
      const cells = rows.map(rejectionRow);
      patch(
        content,
        unanswered(missing),
        table(["Policy", "#Rejected", "Most often"], cells, "No check was rejected."),
        h("p.muted", "A node forgets its counts when it restarts, so they are too low for up to 6 minutes."),
        rows.length > 0 && h("p.muted", help),
      );
    });
  }
  return card("Rejected in the last 5 to 6 minutes", content);
}

function rejectionRow({ policy, count: total, subjects }) {
  const part = (text) => {
    // A gateway token's id is the beginning of its hash.
    const hash = text.match(/^(?:key:)?(sha256:[\da-f]{64})$/)?.[1];
    if (!hash) return unfolding(fromText(text));
    return h("a", { href: address("policies", { key: hash }) }, name(`key:${hash.slice(7, 7 + ID_CHARACTERS)}`), "…");
  };
  // A limit that was given in a check has no policy to ask.
  const retry = (subject) =>
    policy !== null && [" ", button("Try this caller", () => trySubject(policy, subject), "link")];
  const line = ({ subject, count: times }) =>
    h(
      "div",
      { "data-id": subject.join("\n") },
      subject.map((text) => [part(text), " "]),
      muted(`× ${count(times)}`),
      retry(subject),
    );
  const others = subjects.reduce((left, each) => left - each.count, total);
  return [
    policy === null ? muted("gateway tokens, and limits given in checks") : unfolding(fromText(policy)),
    count(total),
    [subjects.map(line), others > 0 && h("div.muted", `not named × ${count(others)}`)],
  ];
}
