// Elements. What others wrote becomes text, never markup.

const byId = (id) => document.getElementById(id);

/** Make an element. Attributes that begin with "on" are functions; those that are null or false are left out. */
function element(name, attributes = {}, ...children) {
  return furnish(document.createElement(name), attributes, children);
}

/** Make an element of a drawing. */
function shape(name, attributes = {}, ...children) {
  return furnish(document.createElementNS("http://www.w3.org/2000/svg", name), attributes, children);
}

function furnish(made, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) made.addEventListener(name.slice(2), value);
    else made.setAttribute(name, value);
  }
  made.append(...children.flat().filter((child) => child !== null && child !== undefined));
  return made;
}

/** Replace what an element holds. If one of its buttons had the focus, the one in its place gets it, else the first. */
function fill(container, ...children) {
  const before = container.contains(document.activeElement) ? document.activeElement : null;
  const place = before && focusable(container).indexOf(before);
  container.replaceChildren(...children.flat().filter((child) => child !== null && child !== undefined));
  if (!before) return;
  const now = focusable(container);
  const isSame = now[place]?.textContent === before.textContent;
  (isSame ? now[place] : container.querySelector("button"))?.focus({ preventScroll: true });
}

const focusable = (container) => [...container.querySelectorAll("button, input, summary, [tabindex]")];

/** Text in which commands stand between backticks. */
function withCommands(text) {
  return text.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));
}
