// Works on JSON as text. Parsing and printing would round numbers, turn 1.0 into 1, and reorder or drop fields.

const INDENT_MAX = 32;
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{[]\s*[}\]]|[{}[\],:]|[^\s{}[\],:"]+/g;

/** Says what is wrong with `text`, or returns null if it is JSON. */
export function jsonError(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}

export const beginsLikeJson = (text) => /^\s*[{[]/.test(text);

/** Changes only white space. It stops soon after `charactersMax`. */
export function indented(json, charactersMax) {
  let [depth, result] = [0, ""];
  const line = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  for (const [token] of json.matchAll(TOKEN)) {
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    if (["{", "[", ","].includes(token)) result += token + line();
    else if (token === "}" || token === "]") result += line() + token;
    else result += token === ":" ? ": " : token;
    if (result.length > charactersMax) break;
  }
  return result;
}

/** Sets a field of an object that is not empty. If the field is there, it must hold true or false. */
export function withBoolean(json, name, value) {
  let [depth, before] = [0, []];
  for (const { 0: token, index } of json.matchAll(TOKEN)) {
    const isValue = depth === 1 && before.join("") === `"${name}":`;
    if (isValue) return json.slice(0, index) + value + json.slice(index + token.length);
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    before = [before.at(-1), token];
  }
  return json.replace("{", `{"${name}":${value},`);
}
