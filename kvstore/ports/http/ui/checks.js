// The form that tries a check of the rate limits, as a program or the gateway would send it.

import { get, operate, parse, request } from "./api.js";
import { escaped } from "./bytes.js";
import { h } from "./dom.js";
import { count, duration } from "./format.js";
import { isLimited, scopesOf } from "./grants.js";
import { inspect } from "./lists.js";
import { badge, brief, form, input, list, muted, name, problem, table, written } from "./parts.js";
import { ID_CHARACTERS, RECORDS, REVOKED } from "./tokens.js";

/** Each pattern costs a request. */
const PATTERNS_MAX = 25;
/** Above this rate, the gateway counts a token's requests with a sliding counter. */
const LOG_RATE_MAX = 10_000;

const post = (route, body) => request("POST", `v1/limits/${route}`, { body });

export function checkForm(key = "") {
  const fields = h(
    "div.fields",
    input("User", { name: "user" }),
    input("API key", { name: "key", value: escaped(key), placeholder: "or a token's id" }),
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
  const element = form("stack", [fields, actions], check);
  // A link has brought the user here to try this key.
  if (key) {
    requestAnimationFrame(() => {
      const button = element.querySelector("button");
      button.focus();
      element.requestSubmit(button);
    });
  }
  return element;
}

/** Shows the stored counter of a subject, like ["user:ann", "ip:2001:db8::/64"]. A new check could not:
    the subject lacks the tier and the address, which may have chosen the rate. */
export async function trySubject(policy, subject) {
  const shown = (verdict) => [h("p", list(subject)), summary(verdict, []), limitTable(verdict, "It has no limit.")];
  inspect("This caller now", await post("peek", { policy, subject }).then(shown, problem));
}

async function check(fields, submitter) {
  const given = Object.fromEntries(Object.entries(fields).filter(([, text]) => text));
  if (given.cost) given.cost = Number(given.cost);
  // As the rejections show it: an IPv6 address is counted by its network.
  if (given.ip) given.ip = given.ip.trim().replace(/^ip:/, "").replace(/\/64$/, "");
  const mayReadTokens = !isLimited() || scopesOf("gateway").length > 0;
  const token = given.key && mayReadTokens && (await tokenOf(given.key));
  if (token?.isRevoked) return h("p", badge("bad", "Rejected"), " There is no such gateway token: it was revoked.");
  if (token && Date.parse(token.expires_at) <= Date.now()) {
    return h("p", badge("bad", "Rejected"), " The gateway token ", name(token.id), " has expired.");
  }
  const body = token ? asGateway(given, token) : given;
  // These come first, so that their failure cannot hide the verdict of a charge.
  const patterns = body.endpoint && !body.endpoint.startsWith("/") ? { tried: [] } : await tryPatterns(body);
  const verdict = await (submitter?.name === "charge" ? written(() => post("check", body)) : peek(body, patterns));
  const nothing = `No policy ${patterns.tried.length ? "for all endpoints " : ""}applies to this request.`;
  const routes = token && list(token.allowed_routes);
  const unread = "Your token lacks the grant gateway. If this key is a gateway token, its own limit is left out.";
  return [
    summary(verdict, patterns.tried),
    ["user", "key", "endpoint"].map((kind) => given[kind]?.startsWith(`${kind}:`) && pastedNotice(kind, given[kind])),
    given.key && !mayReadTokens && h("p.notice.warning", unread),
    token && h("div.actions.start", muted("As the gateway token ", name(token.id), ". Its routes are not checked here:"), routes),
    token === null && h("p.notice.quiet", "There is no such gateway token. This is the verdict for a program's own key."),
    limitTable(verdict, nothing),
    patternTable(patterns),
  ];
}

/** A node refuses a bare path whose method matters. The patterns have tried those methods, so this tries the rest. */
const peek = (body, { tried }) =>
  post("peek", body).catch((error) => {
    if (error.status !== 400 || !body.endpoint || !tried.length) throw error;
    return post("peek", { ...body, endpoint: `OTHER ${body.endpoint}` });
  });

/** A name may really begin like a subject, so it is tried as it is. */
const pastedNotice = (kind, text) =>
  h("p.notice.warning", `This tried ${kind}:${text}. For the caller that is shown as ${text}, leave out "${kind}:".`);

/** Finds the record of a gateway token by its secret, its hash or its id. Null if there never was one. */
async function tokenOf(key) {
  // Browsers offer SHA-256 only over TLS, so the node hashes the key.
  const hash = (await post("peek", { key })).key.replace("sha256:", "");
  const isId = key.length === ID_CHARACTERS && /^[\da-f]+$/.test(key);
  const find = async (folder) =>
    (await operate("get", folder + hash)) ?? (isId && (await get("v1/kv", { prefix: folder + key, limit: 1 })).items[0]);
  const item = await find(RECORDS);
  if (!item) return (await find(REVOKED)) ? { isRevoked: true } : null;
  try {
    const record = parse(item.value);
    return { ...record, id: record.api_key.slice(7, 7 + ID_CHARACTERS) };
  } catch {
    throw new Error("The record of this gateway token is malformed, so gateways reject it.");
  }
}

function asGateway(given, { id, api_key: key, tier, rate_limit: rate, period }) {
  const algorithm = rate > LOG_RATE_MAX ? "sliding-counter" : "sliding-log";
  const limits = rate ? [{ name: "token", subject: key, rate, period: period ?? "minute", algorithm }] : [];
  return { user: id, tier, ...given, key, limits };
}

/** Tries the endpoints of the policies that count this caller. A pattern covers itself, so it serves as one.
    If the caller has a path without a method, that path is tried with the methods of the patterns. */
async function tryPatterns(body) {
  const { policies } = await get("v1/limits/policies");
  const counts = ({ by }) => [by].flat().every((each) => ["all", "endpoint"].includes(each) || each in body);
  const withMethod = (pattern) => (pattern.startsWith("/") ? [] : pattern.split("/")[0] + body.endpoint);
  const endpointsOf = (document) => {
    const patterns = document?.endpoints && counts(document) ? [document.endpoints].flat() : [];
    return body.endpoint ? [...new Set(patterns.flatMap(withMethod))] : patterns;
  };
  const pairs = Object.entries(policies).flatMap(([policy, document]) =>
    endpointsOf(document).map((each) => [policy, each]),
  );
  const attempt = async ([policy, endpoint]) => {
    const verdict = await post("peek", { ...body, endpoint });
    const own = [...verdict.limits, ...(verdict.shadow ?? [])].find((each) => each.policy === policy);
    return own && { ...own, endpoint, isAllowed: verdict.allowed };
  };
  const tried = await Promise.all(pairs.slice(0, PATTERNS_MAX).map(attempt));
  return { tried: tried.filter(Boolean), untried: pairs.length - tried.length };
}

function summary(verdict, tried) {
  const wait = verdict.allowed ? verdict.delay_ms : verdict.retry_after_ms;
  const shadows = (verdict.shadow ?? []).map(
    (each) => ` The shadow policy ${each.policy} would ${each.allowed ? "allow" : "reject"} it.`,
  );
  const matched = new Set([...verdict.limits, ...(verdict.shadow ?? []), ...tried].map((each) => each.policy));
  if (verdict.allowed && !matched.size) return h("p", badge("quiet", "Not limited"), " No policy counts this request.");
  const allowed = tried.every((each) => each.isAllowed)
    ? badge("good", "Allowed")
    : badge("warning", "Rejected on some endpoints");
  return h(
    "p",
    verdict.allowed ? allowed : [badge("bad", "Rejected"), " by ", brief(verdict.policy), "."],
    wait > 0 && ` Wait ${duration(wait)}.`,
    shadows,
    matched.size > 0 && [" Counted by: ", [...matched].map((each, at) => [at > 0 && ", ", brief(each)]), "."],
  );
}

const numbersOf = (limit) => [count(limit.remaining), count(limit.limit), duration(limit.reset_ms)];

function limitTable({ limits }, nothing) {
  const rows = limits.map((each) => [brief(each.policy), ...numbersOf(each)]);
  return table(["Policy", "#Remaining", "#Limit", "#Resets in"], rows, nothing);
}

function patternTable({ tried, untried }) {
  // Only the verdict of a shadow policy has `allowed`.
  const verdictOf = ({ isAllowed, allowed = true }) =>
    isAllowed ? (allowed ? badge("good", "allowed") : badge("quiet", "would be rejected")) : badge("bad", "rejected");
  const rows = tried.map((each) => [brief(each.policy), brief(each.endpoint), verdictOf(each), ...numbersOf(each)]);
  return [
    rows.length > 0 && [
      h("p.muted", "These apply only to some endpoints. They were tried, and not charged."),
      table(["Policy", "Endpoint", "Verdict", "#Remaining", "#Limit", "#Resets in"], rows),
    ],
    untried > 0 && h("p.notice.warning", `Only the first ${PATTERNS_MAX} patterns were tried. Give an endpoint.`),
  ];
}
