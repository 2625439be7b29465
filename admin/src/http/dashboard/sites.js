// The state of a site, and the table of its peers.

import { byId, bytes, cell, code, count, duration, element, plural } from './dom.js';

/** A member counts a backlog only up to this number of keys. */
const MAX_BACKLOG = 10_000;
/** The clocks of two sites may differ by this much. */
const MAX_SKEW_MS = 3000;

/** Hides the section unless the tenant is a site. @param {import('./api.js').Overview} overview @returns {Record<string, Node[]>} */
export function sites({ site }) {
  byId('sites').hidden = !site;
  if (!site) return {};
  const facts = [`this site: ${site.name}`, site.state, plural(site.tombstones, 'tombstone'), plural(site.conflicts, 'conflict')];
  if (site.state === 'recording') facts[1] = `recording (${count(site.recorded_keys)} keys so far)`;
  if (site.is_joining) facts[1] = 'joining';
  const none = site.state === 'removed' ? 'This site was removed, and rejects writes until it leaves.' : 'No other site has joined.';
  const rows = site.peers.map(peerRow);
  return {
    site: [document.createTextNode(facts.join(' · '))],
    peers: rows.length ? rows : [element('tr', {}, element('td', { colspan: '6', class: 'quiet' }, none))],
  };
}

/** @param {import('./api.js').Peer} peer @returns {Element} */
function peerRow({ name, addresses, state, lag_ms, backlog_keys, sent_bytes, error, clock_skew_ms }) {
  const tone = { connected: 'good', copying: 'info' }[state] ?? 'warn';
  const isKnown = state !== 'unknown';
  const why = isKnown ? error : 'no leader responds';
  const skew = Math.abs(clock_skew_ms ?? 0);
  const clock = skew > MAX_SKEW_MS ? `, but its clock differs by ${duration(skew)}` : '';
  return element(
    'tr',
    {},
    element('td', {}, element('strong', {}, name)),
    cell('State', why ? `${state}: ${why}` : state + clock, error || clock ? 'bad' : tone),
    cell('Lag', lag_ms === null ? null : duration(lag_ms)),
    cell('Backlog', isKnown ? `${plural(backlog_keys, 'key')}${backlog_keys < MAX_BACKLOG ? '' : ' or more'}` : null),
    cell('Sent', isKnown ? bytes(sent_bytes) : null),
    cell('Addresses', code(addresses.join(', '))),
  );
}
