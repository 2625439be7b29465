// Turns an overview into the parts of the page.

import { charts, commandsPerSecond, series } from './charts.js';
import { byId, bytes, cell, code, count, duration, element, plural, update } from './dom.js';
import { eventStreamTable } from './events.js';
import { indexTable } from './indexes.js';
import { accounts, backups, events, link, slowCommands } from './lists.js';
import { memoryCell } from './memory.js';
import { sites } from './sites.js';
import { latencyRows, localMemory, shardTable, shardsOf, stored, tenantLink, tenantOf, tenantTable } from './tenants.js';
import { usage } from './usage.js';

/** @typedef {import('./api.js').Overview} Overview */
/** @typedef {import('./api.js').Member} Member */
/** @typedef {import('./dom.js').Child} Child */

/** The number of tenants that a notice names, and the number of notices of one kind. */
const NAMED = 5;

/** @param {Overview} overview @param {?string} name the tenant whose page is open */
export function show(overview, name) {
  const { id, group } = overview;
  const about = document.createTextNode(`cluster ${group.group.slice(0, 8)} · seen from member ${id}${overview.is_viewer ? ' · view only' : ''}`);
  document.body.classList.toggle('viewer', overview.is_viewer ?? false);
  const page = name === null ? clusterPage(overview) : tenantPage(overview, name);
  const parts = { about: [about], events: events(overview), ...sites(overview), ...page };
  for (const [part, nodes] of Object.entries(parts)) update(byId(part), nodes);
}

/** @param {Overview} overview @returns {Record<string, Node[]>} */
function clusterPage(overview) {
  const { cluster, group } = overview;
  byId('group').dataset.page = 'cluster';
  const isIll = Boolean(cluster?.troubles.length);
  const moving = cluster?.moving_shards ? [notice('info', 'Replicas are moving', ['The list of tenants shows which ones.'])] : [];
  return {
    state: [state(overview, isIll), ...warnings(overview), ...troubles(overview), ...reshardings(overview, null), ...moving],
    figures: [
      ...load(overview),
      figure('Keys', cluster?.keys.toLocaleString('en')),
      figure('Data', cluster && bytes(cluster.data_bytes)),
      figure('Total memory', cluster && bytes(cluster.used_memory)),
      figure('Tenants', cluster?.tenants.toLocaleString('en')),
    ],
    charts: charts(overview, false),
    ...tenantTable(overview),
    members: group.members.map((member) => row(member, overview)),
    slow: slowCommands(overview, true),
    accounts: accounts(overview),
    backups: backups(overview),
  };
}

/** @param {Overview} overview @param {string} name @returns {Record<string, Node[]>} */
function tenantPage(overview, name) {
  const tenant = overview.tenants?.find((one) => one.name === name);
  byId('group').dataset.page = tenant ? 'tenant' : 'missing';
  byId('delete').hidden = name === 'default';
  const title = [document.createTextNode(name)];
  if (!tenant) return { title, state: [notice('warn', 'No such tenant', [`Member ${overview.id} knows no tenant of this name.`])] };
  const { keys, used_memory, maxmemory, maxmemory_policy, port, tls, enforced, max_requests, max_write_bytes } = tenant;
  const options = [maxmemory_policy, port ? `port ${port}${tls ? ' (TLS)' : ''}` : 'no port of its own'];
  if (!enforced && name !== 'default') options.push('limits not enforced');
  if (max_requests) options.push(`at most ${count(max_requests)} requests/s`);
  if (max_write_bytes) options.push(`writes of at most ${bytes(max_write_bytes)}/s`);
  const problems = (overview.cluster?.troubles ?? [])
    .filter((trouble) => trouble.tenant === name)
    .map(({ shard, message }) => [shard === null ? `${name}: ${message}` : `Shard ${shard}: ${message}`]);
  return {
    title,
    options: [document.createTextNode(options.join(' · '))],
    state: [
      ...(overview.lost_majority || overview.group.removed ? [state(overview, false)] : []),
      ...(problems.length ? [notice('warn', 'This tenant needs attention', ...capped(problems))] : []),
      ...reshardings(overview, name),
    ],
    figures: [
      ...load(overview),
      figure('Keys', keys.toLocaleString('en')),
      figure('Data', bytes(used_memory)),
      figure('Stored', bytes(stored(tenant))),
      figure('Quota', maxmemory ? bytes(maxmemory) : 'none'),
      figure('Local memory', localMemory(tenant)),
      figure('Shards', `${tenant.shards}`),
      ...flashFigures(tenant),
    ],
    charts: charts(overview, true),
    ...shardTable(shardsOf(overview).get(name) ?? []),
    ...indexTable(tenant),
    ...eventStreamTable(overview),
    ...usage(overview, tenant),
    latencies: latencyRows(overview),
    slow: slowCommands(overview, false),
    link: link(overview),
  };
}

/** @param {import('./api.js').Tenant} tenant @returns {Element[]} none without flash */
function flashFigures({ ram, flash }) {
  if (!flash) return [];
  const { memory_bytes, index_bytes, flash_bytes, loads, accesses, load_p99_us } = flash;
  return [
    figure('In memory', ram ? `${bytes(memory_bytes)} of ${bytes(ram)}` : bytes(memory_bytes)),
    figure('Index', bytes(index_bytes)),
    figure('On flash', bytes(flash_bytes)),
    figure('Hit ratio', accesses ? `${(100 * Math.max(0, 1 - loads / accesses)).toFixed(1)} %` : null),
    figure('Load p99', load_p99_us ? duration(load_p99_us / 1000) : null),
  ];
}

/** @param {string} label @param {?string} [value] @returns {Element} */
function figure(label, value) {
  return element('div', { class: 'card', 'data-label': label }, element('dt', {}, label), element('dd', {}, value ?? '–'));
}

/** @param {Overview} overview @returns {Element[]} */
function load(overview) {
  const clients = overview.reports.reduce((sum, { activity }) => sum + (activity?.clients ?? 0), 0);
  return [figure('Commands/s', count(commandsPerSecond(overview))), figure('Clients', clients.toLocaleString('en'))];
}

/** @param {string} tone @param {string} title @param {Child[][]} paragraphs @returns {Element} */
function notice(tone, title, ...paragraphs) {
  const texts = paragraphs.map((children) => element('p', {}, ...children));
  return element('div', { class: `card notice ${tone}` }, element('strong', {}, title), ...texts);
}

/** @param {Child[][]} paragraphs @returns {Child[][]} the first ones, and the number of the others */
function capped(paragraphs) {
  return paragraphs.length > NAMED ? [...paragraphs.slice(0, NAMED), [`and ${paragraphs.length - NAMED} more`]] : paragraphs;
}

/** @param {Overview} overview @param {?string} name only this tenant @returns {Element[]} */
function reshardings({ placement }, name) {
  const all = (placement?.resharding ?? []).filter(({ tenant }) => name === null || tenant === name);
  const lines = all.map(({ tenant, shards, buckets_left, state: step }) => [
    name === null ? tenantLink(tenant) : tenant,
    ` gets ${plural(shards, 'shard')}: ${buckets_left} of 128 buckets have yet to move${name === null ? '' : `; ${step}`}.`,
  ]);
  return lines.length ? [notice('info', 'Resharding', ...capped(lines))] : [];
}

/** One line for each problem, because the loss of one member can affect all tenants. @param {Overview} overview @returns {Element[]} */
function troubles({ cluster }) {
  const all = cluster?.troubles ?? [];
  const lines = [...new Set(all.map(({ message }) => message))].map((message) => {
    const names = [...new Set(all.filter((trouble) => trouble.message === message).map(({ tenant }) => tenant))];
    const links = names.slice(0, NAMED).flatMap((name, at) => [at > 0 && ', ', tenantLink(name)]);
    return [...links, names.length > NAMED && ` and ${names.length - NAMED} more`, `: ${message}`];
  });
  const ill = new Set(all.map(({ tenant }) => tenant)).size;
  const tone = all.some((trouble) => trouble.code === 'no_leader') ? 'bad' : 'warn';
  return ill ? [notice(tone, `${plural(ill, 'tenant')} ${ill === 1 ? 'needs' : 'need'} attention`, ...capped(lines))] : [];
}

/** @param {Member[]} voters @param {(voter: Member) => boolean} isLost @returns {boolean} whether a majority is left */
export function survives(voters, isLost) {
  const working = voters.filter((voter) => ['ok', 'lagging'].includes(voter.health) && !isLost(voter));
  return working.length > voters.length / 2;
}

/** @param {Overview} overview @param {boolean} hasIllTenants @returns {Element} */
function state({ id, group, lost_majority }, hasIllTenants) {
  if (group.removed) {
    return notice('bad', `Member ${id} was removed from the cluster`, ['Stop it, and open the dashboard of another member.']);
  }
  if (lost_majority) {
    return notice(
      'bad',
      `Member ${id} accepts no writes`,
      [`It has ${lost_majority}. If only member ${id} is cut off, the others work without it.`],
      ['Restart the missing members, or repair the network to them. The cluster then continues, with all acknowledged writes.'],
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
  const ofMembers = isSafe ? 'The cluster survives the loss of any member.' : 'The cluster stops if one more voter fails.';
  const healthy = hasIllTenants ? 'All members are healthy' : 'Healthy';
  return notice(
    isSafe && ill.length + vital.length === 0 ? 'good' : 'warn',
    ill.length ? `Working, but not healthy (${ill.join(', ')})` : healthy,
    [`Member ${group.leader} leads. ${ofMembers} ${ofZones}`, group.changing && ' A membership change is in progress.'],
  );
}

/** All members repeat a warning about the cluster, so equal ones share a notice. @param {Overview} overview @returns {Element[]} */
function warnings({ reports }) {
  const all = reports.map(({ status }) => status);
  const failures = all.flatMap(({ id, failed }) => (failed ? [notice('bad', `Member ${id} has failed`, [failed])] : []));
  const others = [...new Set(all.flatMap((status) => status.warnings ?? []))].map((warning) => {
    const ids = all.filter((status) => status.warnings?.includes(warning)).map(({ id }) => id);
    return notice('warn', `Member${ids.length > 1 ? 's' : ''} ${ids.join(', ')}`, [warning]);
  });
  return [...failures, ...others];
}

/** @param {Member} member @param {Overview} overview @returns {Element} */
function row(member, overview) {
  const { group, reports, lost_majority, placement } = overview;
  const { id, health, progress, lag, clock_skew_ms } = member;
  /** @param {string} action @param {string} label @returns {Element} */
  const button = (action, label) =>
    element('button', { 'data-action': action, 'data-id': `${id}`, 'aria-label': `${label}: member ${id}` }, label);
  const canChange = group.leader !== null && !lost_majority && !group.removed;
  const host = placement?.members.find((one) => one.id === id);
  const isDrained = host?.state.startsWith('drain');
  const isWitness = group.witnesses.includes(id);
  const buttons = [
    member.voter && !isWitness && id !== group.leader && health === 'ok' && button('transfer', 'Make leader'),
    !member.voter && !isWitness && button('promote', 'Promote'),
    host && (isDrained ? button('refill', 'End drain') : button('drain', 'Drain')),
    button('remove', 'Remove'),
  ];
  const held = placement?.shards.filter(({ replicas }) => replicas.some((replica) => replica.member === id));
  // Every member holds 'default'.
  const tenants = held ? new Set(['default', ...held.map(tenantOf)]).size : overview.cluster?.tenants === 1 ? 1 : null;
  const report = reports.find(({ status }) => status.id === id);
  let role = health === 'unreachable' && member.voter ? 'voter' : member.role;
  // A witness leads only until it can hand over.
  if (isWitness && role !== 'leader') role = 'witness';
  const snapshot = progress ? ` (snapshot: ${bytes(progress.bytes)} of ${bytes(progress.total)})` : '';
  return element(
    'tr',
    {},
    element('td', {}, element('strong', { class: series(id, group) }, `● ${id} `), code(member.client)),
    cell('Role', role === 'leader' ? element('strong', {}, role) : role),
    cell('Health', health + snapshot, { ok: 'good', lagging: 'warn', unknown: 'quiet' }[health] ?? 'bad'),
    cell('Zone', member.zone),
    cell('Tenants', tenants === null ? null : `${tenants}${isDrained ? ` (${host?.state})` : ''}`),
    cell('Lag', lag === null ? null : `${count(lag)} ${lag === 1 ? 'entry' : 'entries'}`),
    cell('Clock offset', clock_skew_ms === null ? null : duration(clock_skew_ms)),
    cell('Version', report?.status.version),
    memoryCell(report?.activity),
    element('td', {}, element('div', { class: 'buttons' }, ...(canChange ? buttons : []))),
  );
}
