// The table of a tenant's search indexes.

import { byId, bytes, cell, code, duration, element } from './dom.js';

/** Hides the section unless the tenant has an index. @param {import('./api.js').Tenant} tenant @returns {Record<string, Node[]>} */
export function indexTable({ indexes, index_bytes, index_memory }) {
  byId('search-indexes').hidden = indexes.length === 0;
  const limit = index_memory ? ` of ${bytes(index_memory)}` : '';
  return {
    'index-memory': [document.createTextNode(`${bytes(index_bytes)}${limit} on the fullest member`)],
    indexes: indexes.map(indexRow),
  };
}

/** @param {import('./api.js').Index} index @returns {Element} */
function stateCell({ progress, paused }) {
  const percent = `${Math.floor(100 * progress)} %`;
  if (paused) return cell('State', `paused at ${percent}`, 'bad');
  return progress < 1 ? cell('State', `building: ${percent}`, 'info') : cell('State', 'ok', 'good');
}

/** @param {import('./api.js').Index} index @returns {Element} */
function indexRow(index) {
  const { name, documents, lag_ms, failed_documents, last_failure } = index;
  return element(
    'tr',
    {},
    element('td', {}, element('strong', {}, name)),
    stateCell(index),
    cell('Documents', documents.toLocaleString('en')),
    cell('Size', bytes(index.bytes)),
    cell('Lag', duration(lag_ms)),
    cell('Failed', failed_documents.toLocaleString('en'), failed_documents ? 'warn' : ''),
    cell('Last failure', last_failure && element('span', {}, code(last_failure.key), `: ${last_failure.reason}`)),
  );
}
