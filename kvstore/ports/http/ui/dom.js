// Builds and updates elements. A string always becomes text, never markup.

/** Creates an element like `h("a.button", {href, onclick}, "text")`. The attributes may be left out. */
export function h(selector, ...content) {
  const [tag, ...classes] = selector.split(".");
  return fill(document.createElement(tag), classes, content);
}

export function svg(selector, ...content) {
  const [tag, ...classes] = selector.split(".");
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), classes, content);
}

function fill(element, classes, content) {
  const attributes = content[0]?.constructor === Object ? content.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element[name] = value;
    else if (isShown(value)) element.setAttribute(name, value === true ? "" : value);
  }
  if (classes.length) element.classList.add(...classes);
  element.append(...nodesOf(content));
  return element;
}

const isShown = (each) => each !== undefined && each !== null && each !== false && each !== "";

function nodesOf(content) {
  const shown = content.flat(Infinity).filter(isShown);
  return shown.map((each) => (each instanceof Node ? each : document.createTextNode(each)));
}

/** Makes `parent` show `content`. It keeps the nodes that it can, so focus and selection survive a refresh.
    Of the handlers it carries over only `onclick`, so forms do not belong in `content`. */
export function patch(parent, ...content) {
  const old = [...parent.childNodes];
  const wanted = nodesOf(content);
  wanted.forEach((node, index) => (index < old.length ? morph(old[index], node) : parent.append(node)));
  for (const node of old.slice(wanted.length)) node.remove();
}

function morph(old, node) {
  if (old.nodeName !== node.nodeName) return old.replaceWith(node);
  if (node instanceof Text) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  // A button stays busy until its own work ends.
  if (old.ariaBusy) node.ariaBusy = old.ariaBusy;
  for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.onclick = node.onclick;
  patch(old, [...node.childNodes]);
}
