// The form that takes the place of a page when the node asks for a token.

import { get, token } from "./api.js";
import { h } from "./dom.js";
import { form, input, muted } from "./parts.js";

export const userOf = (text) => text?.match(/^kv_([\w.@-]+)\.[\da-z]+_[\dA-Za-z]+$/)?.[1];

/** `user` is the one who was signed in before, if any. */
export function signIn(onDone, user) {
  const wasRefused = token.get() !== null;
  const isExposed = !isSecureContext;
  token.forget();
  const content = [
    h("h1", "Sign in"),
    h(
      "p",
      muted("This cluster needs a token. ", h("code", "kvctl user add"), " makes one. It is kept in this tab only."),
    ),
    wasRefused && h("p.notice.warning", "The cluster no longer accepts your token."),
    user && h("p.muted", `Changes that are not saved are kept only for ${user}.`),
    isExposed && h("p.notice.warning", "This connection has no TLS: others on the network can read the token."),
    input("Token", { name: "token", type: "password", required: true, placeholder: "kv_…" }),
    h("button.primary", "Sign in"),
  ];
  return h(
    "section.card.sign-in",
    form("stack", content, async (fields) => {
      if (!userOf(fields.token.trim())) throw new Error("A token looks like kv_USER.TAG_SECRET.");
      token.set(fields.token.trim());
      try {
        await get("v1/info");
      } catch (error) {
        token.forget();
        throw error.status === 401 ? new Error("The cluster does not know this token.") : error;
      }
      onDone();
    }),
  );
}
