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

/** Makes `parent` show `content`. It keeps the nodes that it can, so focus and selection survive a refresh. An
    element with a `data-id` never turns into one with another. Of the handlers it carries over only `onclick`, so
    forms do not belong in `content`.

    While the pointer is on a cell with a button, the change waits: another row would move under the pointer. */
export function patch(parent, ...content) {
  const show = () => {
    parent.onpointerleave = null;
    update(parent, nodesOf(content));
  };
  if (parent.querySelector("td:hover button")) parent.onpointerleave = show;
  else show();
}

const idOf = (node) => node.dataset?.id;

function update(parent, wanted) {
  const spare = Map.groupBy(parent.childNodes, idOf);
  const nodes = new Set(wanted.map((node) => morph(spare.get(idOf(node))?.shift(), node)));
  for (const old of [...parent.childNodes]) if (!nodes.has(old)) old.remove();
  // A node that is moved loses the focus, so those that are in their place stay untouched.
  let place = parent.firstChild;
  for (const node of nodes) {
    if (node === place) place = place.nextSibling;
    else parent.insertBefore(node, place);
  }
}

/** Returns `old` made equal to `node` if that is possible, and else `node`. */
function morph(old, node) {
  if (old?.nodeName !== node.nodeName) return node;
  if (node instanceof Text) {
    if (old.data !== node.data) old.data = node.data;
    return old;
  }
  // A button stays busy until its own work ends.
  if (old.ariaBusy) node.ariaBusy = old.ariaBusy;
  for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.onclick = node.onclick;
  update(old, [...node.childNodes]);
  return old;
}
