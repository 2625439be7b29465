// The lists of events, slow commands, memory accounts, backups and the link.

import { bytes, code, duration, element, item, time } from './dom.js';

/** @typedef {import('./api.js').Overview} Overview */
/** @typedef {import('./dom.js').Child} Child */

/** Members that report the same event within these times have seen the same thing. */
const SAME_EVENT_MS = 1000;
const SAME_TENANT_EVENT_MS = 10_000;
/** The number of entries in a list. */
const ENTRIES = 100;
/** A longer command loses its middle. Its end says how much the slow log has omitted. */
const COMMAND_LENGTH = 90;

/** @param {{at_ms: number, children: Child[]}[]} entries @param {string} none @returns {Element[]} */
function newestFirst(entries, none) {
  const items = entries.sort((a, b) => b.at_ms - a.at_ms).slice(0, ENTRIES).map(({ at_ms, children }) => item(time(at_ms), ...children));
  return items.length ? items : [item('', none)];
}

/**
 * Lists each event once, with the members that have seen it. The newest comes first.
 * @param {Overview} overview
 * @param {(activity: import('./api.js').Activity) => {at_ms: number, text: string}[]} eventsOf
 * @param {number} within
 * @returns {{at_ms: number, text: string, ids: number[]}[]}
 */
function merge({ reports }, eventsOf, within) {
  /** @type {{at_ms: number, text: string, ids: number[]}[]} */
  const merged = [];
  for (const { status, activity } of reports) {
    for (const { at_ms, text } of activity ? eventsOf(activity) : []) {
      const same = merged.find((seen) => seen.text === text && Math.abs(seen.at_ms - at_ms) < within && !seen.ids.includes(status.id));
      if (same) same.ids.push(status.id);
      else merged.push({ at_ms, text, ids: [status.id] });
    }
  }
  return merged.reverse();
}

/** @param {Overview} overview @returns {Element[]} */
export function events(overview) {
  const ofMembers = merge(
    overview,
    (activity) => activity.events.map(({ at_ms, text, shard }) => ({ at_ms, text: shard ? `${text} (shard ${shard})` : text })),
    SAME_EVENT_MS,
  ).map(({ at_ms, text, ids }) => ({ at_ms, children: [`Member${ids[1] ? 's' : ''} ${ids.join(', ')} ${text}`] }));
  const ofTenants = merge(
    overview,
    (activity) => (activity.tenant_events ?? []).map(({ at_ms, tenant, text }) => ({ at_ms, text: `Tenant ${tenant} ${text}` })),
    SAME_TENANT_EVENT_MS,
  ).map(({ at_ms, text }) => ({ at_ms, children: [text] }));
  return newestFirst([...ofMembers, ...ofTenants], 'None since the members started.');
}

/** @param {Overview} overview @param {boolean} namesTenants @returns {Element[]} */
export function slowCommands({ reports }, namesTenants) {
  const all = reports.flatMap(({ status, activity }) =>
    (activity?.slow ?? []).map(({ at_ms, took_us, command, client, tenant = 'default' }) => {
      const where = element('span', { class: 'quiet' }, `${namesTenants ? ` in ${tenant}` : ''} from ${client} on member ${status.id}`);
      const short = command.length > COMMAND_LENGTH ? `${command.slice(0, COMMAND_LENGTH - 25)} … ${command.slice(-22)}` : command;
      return { at_ms, children: [`${duration(took_us / 1000)} `, code(short), where] };
    }),
  );
  return newestFirst(all, 'No command has exceeded slowlog-log-slower-than.');
}

/** @param {Overview} overview @returns {Element[]} */
export function backups({ reports }) {
  const items = reports.flatMap(({ status, activity }) => {
    if (!activity?.backups) return [];
    const { dir, last_ms, last_bytes, running, failed } = activity.backups;
    const last = last_ms ? `${time(last_ms)}, ${bytes(last_bytes)}, in ` : 'none yet, in ';
    const failure = failed && element('span', { class: 'bad' }, ' The last attempt failed: see its log.');
    return item(`Member ${status.id}`, running ? 'being written, in ' : last, code(dir), failure);
  });
  return items.length ? items : [item('', 'No member takes automatic backups. To change that, set ', code('backup-dir'), '.')];
}

/** Each member's accounts that are in use, the largest first. @param {Overview} overview @returns {Element[]} */
export function accounts({ reports }) {
  return reports.flatMap(({ status, activity }) => {
    if (!activity?.memory) return [];
    const { unexplained = 0, ...explained } = activity.memory;
    const used = Object.entries(explained).filter(([, size]) => size > 0).sort(([, one], [, other]) => other - one);
    const parts = [...used.map(([name, size]) => `${name.replace('_', ' ')} ${bytes(size)}`), `unexplained ${bytes(unexplained)}`];
    return item(`Member ${status.id}`, parts.join(' · '));
  });
}

/** @param {Overview} overview @returns {Element[]} */
export function link({ link, knows_link }) {
  if (!link) return [item('', knows_link ? 'This tenant follows no other server.' : 'Unknown: no leader has answered.')];
  return [
    item('State', link.state, link.error && element('span', { class: 'bad' }, `: ${link.error}`)),
    item('Source', code(link.sources.join(', '))),
    item('Lag', `${bytes(link.lag_bytes)}; last change ${duration(link.age_ms)} ago`),
    ...link.warnings.map((warning) => item('Advice', warning)),
  ];
}
