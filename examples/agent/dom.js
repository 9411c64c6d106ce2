export const byID = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** Strings become text nodes, never HTML. @param {string} tag @param {string} className @param {(Node | string)[]} children */
export function element(tag, className, ...children) {
  const node = Object.assign(document.createElement(tag), { className });
  node.append(...children);
  return node;
}

/** @param {() => void} action @returns {(event: MouseEvent) => void} */
export const clickHandler = (action) => (event) => {
  if (event.detail > 1) return; // The second click of a double click could hit the button of the next tool.
  byID("messages").focus({ preventScroll: true }); // The button is about to disappear, or to be disabled.
  action();
};

/** The id must name the action's target, because update keeps an equal button. @param {string} id @param {string} label @param {() => void} action */
export function button(id, label, action) {
  return Object.assign(element("button", label === "Approve" ? "primary" : "", label), { id, onclick: clickHandler(action) });
}

/** Replaces only the children that differ, which keeps the focus and a selection. @param {string} id @param {Node[]} nodes */
export function update(id, nodes) {
  const old = [...byID(id).childNodes];
  for (const node of nodes) {
    const equal = old.findIndex((child) => child.isEqualNode(node));
    if (equal < 0) byID(id).insertBefore(node, old[0] ?? null);
    const passed = old.splice(0, equal + 1);
    for (const stale of passed.slice(0, -1)) stale.remove();
  }
  for (const stale of old) stale.remove();
}

export const setText = (/** @type {string} */ id, /** @type {string} */ text) => update(id, text ? [new Text(text)] : []);
