// The table of a tenant's event streams.

import { byId, cell, element } from './dom.js';

/** Hides the section unless the tenant has a rule. @param {import('./api.js').Overview} overview @returns {Record<string, Node[]>} */
export function eventStreamTable({ reports }) {
  // Each member reports the figures of all shards.
  const rules = reports.find(({ activity }) => activity?.event_streams?.length)?.activity?.event_streams ?? [];
  byId('event-streams').hidden = rules.length === 0;
  return { 'event-rules': rules.map(ruleRow) };
}

/** @param {import('./api.js').EventStream} rule @returns {Element} */
function ruleRow({ stream, db, waiting, dropped }) {
  return element(
    'tr',
    {},
    element('td', {}, element('strong', {}, stream)),
    cell('Database', String(db)),
    cell('Waiting', waiting.toLocaleString('en')),
    cell('Dropped', dropped.toLocaleString('en'), dropped ? 'warn' : ''),
  );
}
