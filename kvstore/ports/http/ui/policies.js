// The page "Rate limits": the policies, and a form that tries a check.

import { request } from "./api.js";
import { documentTable } from "./documents.js";
import { h } from "./dom.js";
import { count, duration } from "./format.js";
import { badge, brief, card, form, heading, input, list, muted, table, written } from "./parts.js";

export function policies(page) {
  const listing = documentTable(page, {
    path: "v1/limits/policies",
    keyPrefix: "_limits/",
    columns: ["Limit", "Counted by", "Endpoints", "Algorithm", "Other rates"],
    cells: (policy) => [
      [
        brief(policy.error ?? `${policy.rate ?? "no limit"} / ${policy.period}`),
        " ",
        policy.shadow && badge("quiet", "shadow"),
      ],
      list(policy.by ?? []),
      policy.endpoints?.length ? list(policy.endpoints) : muted("all"),
      brief(policy.algorithm),
      list(Object.entries(policy.rates ?? {}).map(([who, rate]) => `${who} → ${rate ?? "none"}`)),
    ],
    nothing: ["No policies. ", h("code", "kvctl limit apply"), " stores them."],
  });
  const fields = h(
    "div.fields",
    input("User", { name: "user" }),
    input("API key", { name: "key" }),
    input("IP address", { name: "ip" }),
    input("Endpoint", { name: "endpoint", placeholder: "POST /api/orders" }),
    input("Tier", { name: "tier" }),
    input("Cost", { name: "cost", type: "number", min: "1", placeholder: "1" }),
  );
  const actions = h(
    "div.actions.start",
    h("button.primary", "Try"),
    h("button", { name: "charge" }, "Check and charge"),
    muted("Trying uses no quota."),
  );
  return [heading("Rate limits"), listing, card("Try a check", form("stack", [fields, actions], check))];
}

async function check(fields, submitter) {
  const body = Object.fromEntries(Object.entries(fields).filter(([, text]) => text));
  if (body.cost) body.cost = Number(body.cost);
  const post = (route) => request("POST", `v1/limits/${route}`, { body });
  const verdict = await (submitter?.name === "charge" ? written(() => post("check")) : post("peek"));
  const rows = verdict.limits.map((each) => [
    brief(each.policy),
    count(each.remaining),
    count(each.limit),
    duration(each.reset_ms),
  ]);
  const wait = verdict.allowed ? verdict.delay_ms : verdict.retry_after_ms;
  const shadows = (verdict.shadow ?? []).map(
    (each) => ` The shadow policy ${each.policy} would ${each.allowed ? "allow" : "reject"} it.`,
  );
  return [
    h(
      "p",
      verdict.allowed ? badge("good", "Allowed") : badge("bad", "Rejected"),
      wait > 0 && ` Wait ${duration(wait)}.`,
      shadows,
    ),
    table(["Policy", "#Remaining", "#Limit", "#Resets in"], rows, "No policy matches this request."),
  ];
}
