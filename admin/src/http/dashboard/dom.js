// Builds elements and formats values. Strings become text nodes, never markup.

/** @typedef {Node | string | false | null | undefined} Child */

/** @param {string} id @returns {HTMLElement} */
export function byId(id) {
  return /** @type {HTMLElement} */ (document.getElementById(id));
}

/** @param {string} tag @param {Record<string, string>} attributes @param {Child[]} children @returns {Element} */
export function element(tag, attributes, ...children) {
  const isDrawn = tag === 'svg' || tag === 'path';
  const made = isDrawn ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  for (const child of children) if (child) made.append(child);
  return made;
}

/**
 * Makes `parent` contain `wanted`, and keeps every node that has not changed: it may have the focus, or be selected.
 * @param {Node} parent @param {Node[]} wanted
 */
export function update(parent, wanted) {
  /** @param {Node} node @returns {Node} */
  const bare = (node) => node.cloneNode(false);
  wanted.forEach((node, at) => {
    const present = parent.childNodes[at];
    if (!present) parent.appendChild(node);
    else if (bare(present).isEqualNode(bare(node))) update(present, [...node.childNodes]);
    else present.replaceWith(node);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/** @param {string} label @param {Child} value @param {string} tone @returns {Element} */
export function cell(label, value, tone = '') {
  return element('td', { 'data-label': label, class: tone }, value ?? '–');
}

/** @param {string} label @param {Child[]} children @returns {Element} */
export function item(label, ...children) {
  return element('li', {}, label && element('span', { class: 'quiet' }, label), element('span', {}, ...children));
}

/** @param {number} value @returns {string} */
export function count(value) {
  return value.toLocaleString('en', { maximumSignificantDigits: 3 });
}

/** @param {string} text @returns {Element} */
export function code(text) {
  return element('code', {}, text);
}

/** @param {number} number @param {string} noun @returns {string} */
export function plural(number, noun) {
  return `${number} ${noun}${number === 1 ? '' : 's'}`;
}

/** The same as `format_size` in Rust. @param {number} value @returns {string} */
export function bytes(value) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10));
  const scaled = value / 1024 ** power;
  const scale = scaled < 10 ? 100 : scaled < 100 ? 10 : 1;
  return `${Math.round(scaled * scale) / scale} ${['B', 'KB', 'MB', 'GB', 'TB'][power]}`;
}

/** @param {number} ms @returns {string} */
export function duration(ms) {
  if (ms > 0 && ms < 1) return `${count(ms * 1000)} µs`;
  return Math.abs(ms) < 1000 ? `${count(ms)} ms` : `${count(ms / 1000)} s`;
}

/** @param {number} ms since 1970 @returns {string} the local time, with the date unless that is today */
export function time(ms) {
  const date = new Date(ms);
  const day = date.toDateString() === new Date().toDateString() ? '' : `${date.toLocaleDateString()} `;
  return day + date.toLocaleTimeString('en', { hourCycle: 'h23' });
}
