// The page "Experiments": flags and experiments, and a form that evaluates them for a user.

import { exchange, parse, request, segment } from "./api.js";
import { command } from "./commands.js";
import { documentPage, documentTable } from "./documents.js";
import { h } from "./dom.js";
import { isLimited } from "./grants.js";
import { jsonError, withBoolean } from "./json.js";
import * as parts from "./parts.js";

const { badge, brief, card, form, heading, input, list, muted, table } = parts;

export function experiments(page) {
  if (page.query.name) return documentPage(page, "v1/experiments", "Experiment");
  const onSwitched = () => {
    // The evaluation on show is out of date.
    if (trial.querySelector("table")) trial.requestSubmit();
    return refresh();
  };
  const { listing, refresh } = documentTable(page, {
    path: "v1/experiments",
    noun: "flag or experiment",
    columns: ["State", "Variants and weights", "Traffic", "Target", "Forced", ...(isLimited() ? [] : ["#Action"])],
    cells: (each, name) => [
      each.error ? brief(each.error) : each.enabled === false ? badge("quiet", "off") : badge("good", "on"),
      each.variants ? list(variantsOf(each.variants)) : muted("flag"),
      trafficOf(each),
      each.target && Object.keys(each.target).length ? list(each.target) : muted("everyone"),
      each.force ? list(each.force) : brief(null),
      ...(isLimited() ? [] : [!each.error && switchButton(name, each.enabled === false, onSwitched)]),
    ],
    none: ["No flags or experiments. ", command("kvctl experiment apply flags.yaml"), " stores those of a file."],
  });
  const fields = h(
    "div.fields",
    input("User", { name: "user" }),
    input("Attributes as JSON", { name: "attributes", placeholder: '{"country": "de"}' }),
  );
  const actions = h("div.actions.start", h("button.primary", "Evaluate"));
  const trial = form("stack", [fields, actions], evaluate);
  return [heading("Experiments"), listing, card("Try an evaluation", trial)];
}

function trafficOf({ traffic, target }) {
  const shown = (share) => (typeof share === "number" ? `${+(100 * share).toFixed(4)}%` : (share ?? "100%"));
  // With conditions, `traffic` is an attribute like any other.
  const own = [target].flat().map((rule) => (typeof rule?.traffic === "object" ? undefined : rule?.traffic));
  if (own.every((share) => share === undefined)) return brief(shown(traffic));
  return list(own.map((share, index) => `rule ${index + 1}: ${shown(share ?? traffic)}`));
}

function switchButton(name, isOff, onSwitched) {
  const verb = isOff ? "Switch on" : "Switch off";
  const effect = isOff ? "Users get the variants that they had before." : "This holds for all users, also forced ones.";
  // Only this one field changes, and only if nobody has written the document since it was read.
  const change = async () => {
    const path = `v1/experiments/${segment(name)}`;
    const { json, headers } = await exchange("GET", path);
    if ((parse(json).enabled === false) === isOff) {
      const condition = { "If-Match": `"${headers.get("KV-Revision")}"` };
      await exchange("PUT", path, { json: withBoolean(json, "enabled", isOff), headers: condition }).catch((error) => {
        throw error.status === 412 ? new Error("Not switched: it was changed just now. Try again.") : error;
      });
    }
    await onSwitched();
  };
  const ask = () => parts.confirm(verb, [`${verb} `, parts.name(name), `? ${effect}`], verb, change);
  return parts.button(verb, ask, "link");
}

function variantsOf(variants) {
  return Object.entries(variants).map(([name, variant]) => `${variant?.name ?? name} ${variant?.weight ?? variant}`);
}

async function evaluate({ user, attributes }) {
  const json = attributes.trim() || "{}";
  const context = jsonError(json) ? null : parse(json);
  if (context === null || typeof context !== "object" || Array.isArray(context)) {
    throw new Error('The attributes must be a JSON object, with double quotes, like {"country": "de"}.');
  }
  if (user) context.targetingKey = user;
  const { flags } = await request("POST", "ofrep/v1/evaluate/flags", { body: { context } });
  const rows = flags.map((each) => [each.key, each.variant, each.value, each.reason ?? each.errorDetails].map(brief));
  return table(["Name", "Variant", "Value", "Reason"], rows, "There is nothing to evaluate.");
}
