// Turns an overview into the parts of the page.

import { charts, series } from './charts.js';
import { byId, bytes, cell, count, duration, element, time, update } from './dom.js';
import { tenantRows } from './tenants.js';

/** @typedef {import('./api.js').Overview} Overview */
/** @typedef {import('./api.js').Member} Member */
/** @typedef {import('./dom.js').Child} Child */

/** @param {Overview} overview */
export function show(overview) {
  const { id, group, reports } = overview;
  const keys = reports.find(({ status }) => status.id === id)?.status.keys ?? 0;
  const clients = reports.reduce((sum, { activity }) => sum + (activity?.clients ?? 0), 0);
  const about = `group ${group.group.slice(0, 8)} · term ${group.term} · keys: ${keys.toLocaleString('en')}`;
  const parts = {
    about: [document.createTextNode(`${about} · clients: ${clients} · seen from member ${id}`)],
    state: [state(overview), ...warnings(overview), ...(overview.placement?.resharding ?? []).map(resharding)],
    members: group.members.map((member) => row(member, overview)),
    tenants: tenantRows(overview.tenants ?? [], overview.placement?.shards ?? []),
    charts: charts(overview),
    events: events(overview),
    slow: slowCommands(overview),
    backups: backups(overview),
    link: link(overview),
  };
  for (const [name, nodes] of Object.entries(parts)) update(byId(name), nodes);
}

/** @param {string} tone @param {string} title @param {Child[][]} paragraphs @returns {Element} */
function notice(tone, title, ...paragraphs) {
  const texts = paragraphs.map((children) => element('p', {}, ...children));
  return element('div', { class: `card notice ${tone}` }, element('strong', {}, title), ...texts);
}

/** @param {import('./api.js').Resharding} progress @returns {Element} */
function resharding({ tenant, shards, buckets_left, state: step }) {
  const title = `Resharding ${tenant} to ${shards} ${shards === 1 ? 'shard' : 'shards'}`;
  return notice('warn', title, [`${buckets_left} of 128 buckets have yet to move; ${step}.`]);
}

/** @param {string} text @returns {Element} */
function code(text) {
  return element('code', {}, text);
}

/** @param {Member[]} voters @param {(voter: Member) => boolean} isLost @returns {boolean} whether a majority is left */
export function survives(voters, isLost) {
  const working = voters.filter((voter) => ['ok', 'lagging'].includes(voter.health) && !isLost(voter));
  return working.length > voters.length / 2;
}

/** @param {Overview} overview @returns {Element} */
function state({ id, group, lost_majority }) {
  if (group.removed) {
    return notice('bad', `Member ${id} was removed from the group`, ['Stop it, and open the dashboard of another member.']);
  }
  if (lost_majority) {
    return notice(
      'bad',
      `Member ${id} accepts no writes`,
      [`It has ${lost_majority}. If only member ${id} is cut off, the others work without it.`],
      ['Restart the missing members, or repair the network to them. The group then continues, with all acknowledged writes.'],
      ['Only if their disks are lost for good, see ', code('quorate recover --help'), '. It can lose writes.'],
    );
  }
  if (!group.members.some((member) => member.id === group.leader && member.health !== 'unreachable')) {
    return notice('warn', 'No leader', [`Member ${id} is loading its data, or an election is running. Clients wait.`]);
  }
  const voters = group.members.filter(({ voter }) => voter);
  const isSafe = voters.every((one) => survives(voters, (voter) => voter === one));
  const zones = [...new Set(voters.flatMap(({ zone }) => zone ?? []))];
  const vital = zones.filter((zone) => !survives(voters, (voter) => voter.zone === zone));
  const ill = group.members.filter(({ health }) => health !== 'ok').map((member) => `member ${member.id}: ${member.health}`);
  let ofZones = vital.length ? `It stops if zone ${vital.join(' or ')} fails.` : 'It survives the loss of any zone.';
  if (zones.length === 0) ofZones = 'No zones are set.';
  const ofMembers = isSafe ? 'The group survives the loss of any member.' : 'The group stops if one more voter fails.';
  return notice(
    isSafe && ill.length + vital.length === 0 ? 'good' : 'warn',
    ill.length ? `Working, but not healthy (${ill.join(', ')})` : 'Healthy',
    [`Member ${group.leader} leads. ${ofMembers} ${ofZones}`, group.changing && ' A membership change is in progress.'],
  );
}

/** @param {Overview} overview @returns {Element[]} */
function warnings({ reports }) {
  return reports.flatMap(({ status }) => [
    ...(status.failed ? [notice('bad', `Member ${status.id} has failed`, [status.failed])] : []),
    ...(status.warnings ?? []).map((warning) => notice('warn', `Member ${status.id}`, [warning])),
  ]);
}

/** @param {Member} member @param {Overview} overview @returns {Element} */
function row(member, { group, reports, lost_majority, placement }) {
  const { id, health, progress, lag, clock_skew_ms } = member;
  /** @param {string} action @param {string} label @returns {Element} */
  const button = (action, label) =>
    element('button', { 'data-action': action, 'data-id': `${id}`, 'aria-label': `${label}: member ${id}` }, label);
  const canChange = group.leader !== null && !lost_majority && !group.removed;
  const host = placement?.members.find((one) => one.id === id);
  const isDrained = host?.state.startsWith('drain');
  const buttons = [
    member.voter && id !== group.leader && health === 'ok' && button('transfer', 'Make leader'),
    !member.voter && button('promote', 'Promote'),
    host && (isDrained ? button('refill', 'End drain') : button('drain', 'Drain')),
    button('remove', 'Remove'),
  ];
  const role = health === 'unreachable' && member.voter ? 'voter' : member.role;
  const snapshot = progress ? ` (snapshot: ${bytes(progress.bytes)} of ${bytes(progress.total)})` : '';
  return element(
    'tr',
    {},
    element('td', {}, element('strong', { class: series(id) }, `● ${id} `), code(member.client)),
    cell('Role', role === 'leader' ? element('strong', {}, role) : role),
    cell('Health', health + snapshot, { ok: 'good', lagging: 'warn', unknown: 'quiet' }[health] ?? 'bad'),
    cell('Zone', member.zone),
    cell('Tenants', host && `${host.replicas}, leads ${host.leaders}${isDrained ? ` (${host.state})` : ''}`),
    cell('Lag', lag === null ? null : `${count(lag)} ${lag === 1 ? 'entry' : 'entries'}`),
    cell('Clock offset', clock_skew_ms === null ? null : duration(clock_skew_ms)),
    cell('Version', reports.find(({ status }) => status.id === id)?.status.version),
    element('td', {}, element('div', { class: 'buttons' }, ...(canChange ? buttons : []))),
  );
}

/** @param {string} label @param {Child[]} children @returns {Element} */
function item(label, ...children) {
  return element('li', {}, label && element('span', { class: 'quiet' }, label), element('span', {}, ...children));
}

/** @param {{at_ms: number, children: Child[]}[]} entries @param {string} none @returns {Element[]} */
function newestFirst(entries, none) {
  const items = entries.sort((a, b) => b.at_ms - a.at_ms).map(({ at_ms, children }) => item(time(at_ms), ...children));
  return items.length ? items : [item('', none)];
}

/** @param {Overview} overview @returns {Element[]} */
function events({ reports }) {
  /** @type {{at_ms: number, text: string, ids: number[]}[]} What several members saw at the same time stands once. */
  const merged = [];
  for (const { status, activity } of reports) {
    for (const { at_ms, text } of activity?.events ?? []) {
      const same = merged.find((seen) => seen.text === text && Math.abs(seen.at_ms - at_ms) < 1000);
      if (!same) merged.push({ at_ms, text, ids: [status.id] });
      else if (!same.ids.includes(status.id)) same.ids.push(status.id);
    }
  }
  const all = merged.map(({ at_ms, text, ids }) => ({ at_ms, children: [`Member${ids[1] ? 's' : ''} ${ids.join(', ')} ${text}`] }));
  return newestFirst(all, 'None since the members started.');
}

/** @param {Overview} overview @returns {Element[]} */
function slowCommands({ reports }) {
  const all = reports.flatMap(({ status, activity }) =>
    (activity?.slow ?? []).map(({ at_ms, took_us, command, client }) => {
      const where = element('span', { class: 'quiet' }, ` from ${client} on member ${status.id}`);
      return { at_ms, children: [`${duration(took_us / 1000)} `, code(command), where] };
    }),
  );
  return newestFirst(all, 'No command has exceeded slowlog-log-slower-than.');
}

/** @param {Overview} overview @returns {Element[]} */
function backups({ reports }) {
  const items = reports.flatMap(({ status, activity }) => {
    if (!activity?.backups) return [];
    const { dir, last_ms, last_bytes, running, failed } = activity.backups;
    const last = last_ms ? `${time(last_ms)}, ${bytes(last_bytes)}, in ` : 'none since its start, in ';
    const failure = failed && element('span', { class: 'bad' }, ' The last attempt failed: see its log.');
    return item(`Member ${status.id}`, running ? 'being written, in ' : last, code(dir), failure);
  });
  return items.length ? items : [item('', 'No member takes automatic backups. To change that, set ', code('backup-dir'), '.')];
}

/** @param {Overview} overview @returns {Element[]} */
function link({ link, knows_link }) {
  if (!link) return [item('', knows_link ? 'The group follows no other server.' : 'Unknown: no leader has answered.')];
  return [
    item('State', link.state, link.error && element('span', { class: 'bad' }, `: ${link.error}`)),
    item('Source', code(link.sources.join(', '))),
    item('Lag', `${bytes(link.lag_bytes)}; last change ${duration(link.age_ms)} ago`),
    ...link.warnings.map((warning) => item('Advice', warning)),
  ];
}
