// The list of tenants, and the tables on the page of one tenant.

import { byId, bytes, cell, count, duration, element, plural } from './dom.js';

/** @typedef {import('./api.js').Overview} Overview */
/** @typedef {import('./api.js').Shard} Shard */
/** @typedef {import('./api.js').Tenant & {rate: number, isIll: boolean}} Listed */

/** The number of tenants that the list shows at first. */
const FIRST_ROWS = 15;
const PERCENTILES = [0.5, 0.99, 0.999];

/** @type {Record<string, string>} The state of a tenant with a problem, by the problem's code. */
const TROUBLES = {
  no_leader: 'no leader',
  no_password: 'no password',
  replica_down: 'replica down',
  replica_damaged: 'replica damaged',
  replicas_differ: 'replicas differ',
  writes_lost: 'writes lost',
  read_replicas: 'read replica missing',
  witness_log: 'witness log grows',
  witness_full: 'witness log full',
  disk_full: 'disk full',
  placement: 'move waits',
  resharding: 'resharding stuck',
  quota: 'near quota',
  local_memory: 'near local limit',
  flash_ram: 'too little RAM',
  flash_disk: 'flash nearly full or failing',
  index_paused: 'index paused',
  index_memory: 'near index limit',
  link: 'link fails',
  site: 'site not synced',
  tombstones: 'many tombstones',
};

/** @type {Record<string, (a: Listed, b: Listed) => number>} Ties stay in the server's order: 'default', and then by name. */
const ORDERS = {
  name: () => 0,
  commands: (a, b) => b.rate - a.rate,
  data: (a, b) => stored(b) - stored(a),
};

/** `default` has no quota, and reports only its data. @param {import('./api.js').Tenant} tenant @returns {number} */
export function stored({ stored_bytes, used_memory }) {
  return stored_bytes ?? used_memory;
}

/** @param {import('./api.js').Tenant} tenant @returns {?string} the highest use on any member, and its limit */
export function localMemory({ local_bytes, local_memory }) {
  if (local_bytes === null) return null;
  return local_memory ? `${bytes(local_bytes)} of ${bytes(local_memory)}` : bytes(local_bytes);
}

/**
 * The code `quota` covers tenants near their quota and over it. This compares the same figures as the message in `summary.rs`.
 * @param {import('./api.js').Tenant} tenant @returns {boolean}
 */
function isOverQuota(tenant) {
  const used = tenant.enforced ? stored(tenant) : tenant.used_memory;
  return used > (tenant.maxmemory ?? Infinity);
}

/** @param {Shard} shard @returns {string} */
export function tenantOf(shard) {
  return shard.tenant.split(':')[0];
}

/** @param {Overview} overview @returns {Map<string, Shard[]>} by the names of their tenants */
export function shardsOf({ placement }) {
  const all = new Map();
  for (const shard of placement?.shards ?? []) all.set(tenantOf(shard), [...(all.get(tenantOf(shard)) ?? []), shard]);
  return all;
}

/** @param {string} name @returns {Element} */
export function tenantLink(name) {
  return element('a', { href: `#tenant/${encodeURIComponent(name)}` }, name);
}

/** @param {string} state @param {?string} [why] @returns {Element} */
function stateCell(state, why) {
  const tone = { ok: 'good', 'no leader': 'bad', starting: 'info', moving: 'info', resharding: 'info' }[state] ?? 'warn';
  return cell('State', why ? `${state}: ${why}` : state, tone);
}

/** Tenants in trouble come first. @param {Overview} overview @returns {Record<string, Node[]>} */
export function tenantTable(overview) {
  const [filter, order, more] = /** @type {HTMLInputElement[]} */ (['filter', 'order', 'more'].map(byId));
  const troubles = new Map(overview.cluster?.troubles.toReversed().map(({ tenant, code }) => [tenant, TROUBLES[code] ?? code]));
  const rates = new Map();
  for (const [name, rate] of overview.reports.flatMap(({ activity }) => Object.entries(activity?.rates ?? {}))) {
    rates.set(name, (rates.get(name) ?? 0) + rate);
  }
  const all = (overview.tenants ?? []).map((one) => ({ ...one, rate: rates.get(one.name) ?? 0, isIll: troubles.has(one.name) }));
  byId('search').hidden = all.length <= FIRST_ROWS && !filter.value;
  const found = all.filter(({ name }) => name.includes(filter.value.trim().toLowerCase()));
  found.sort((a, b) => Number(b.isIll) - Number(a.isIll) || ORDERS[order.value](a, b));
  const shown = more.value === 'all' ? found : found.slice(0, FIRST_ROWS);
  more.hidden = shown.length === found.length;
  const shards = shardsOf(overview);
  const rows = shown.map((tenant) => {
    const own = shards.get(tenant.name) ?? [];
    let state = troubles.get(tenant.name) ?? tenant.state;
    if (state === TROUBLES.quota && isOverQuota(tenant)) state = 'over quota';
    if (state === 'ok' && own.some((shard) => shard.state === 'moving')) state = 'moving';
    if (!tenant.isIll && overview.placement?.resharding.some((move) => move.tenant === tenant.name)) state = 'resharding';
    return tenantRow(tenant, state, own);
  });
  const none = element('tr', {}, element('td', { colspan: '10', class: 'quiet' }, 'No tenant matches.'));
  return { tenants: rows.length ? rows : [none], more: [document.createTextNode(`Show all ${plural(found.length, 'tenant')}`)] };
}

/** @param {Listed} tenant @param {string} state @param {Shard[]} shards @returns {Element} */
function tenantRow(tenant, state, shards) {
  const { name, port, tls, keys, maxmemory, rate, voters } = tenant;
  /** @param {string} action @param {string} label @returns {Element} */
  const button = (action, label) =>
    element('button', { 'data-action': action, 'data-name': name, 'aria-label': `${label}: tenant ${name}` }, label);
  const members = shards.length ? shards.flatMap(({ replicas }) => replicas.map(({ member }) => member)) : voters;
  return element(
    'tr',
    {},
    element('td', {}, element('strong', {}, tenantLink(name))),
    stateCell(state),
    cell('Commands/s', count(rate)),
    cell('Keys', keys.toLocaleString('en')),
    cell('Stored', bytes(stored(tenant))),
    cell('Quota', maxmemory ? bytes(maxmemory) : null),
    cell('Local memory', localMemory(tenant)),
    cell('Members', [...new Set(members)].sort((a, b) => a - b).join(', ')),
    cell('Port', port ? `${port}${tls ? ' (TLS)' : ''}` : null),
    element('td', {}, element('div', { class: 'buttons' }, name !== 'default' && button('delete', 'Delete'), button('set', 'Change'))),
  );
}

/** @param {import('./api.js').Replica} replica @returns {string} */
function replicaText({ member, state, progress }) {
  const percent = progress?.total ? ` ${Math.floor((100 * progress.bytes) / progress.total)} %` : '';
  return ['voter', 'unknown'].includes(state) ? `${member}` : `${member} (${state}${percent})`;
}

/** A primary group without keys is no shard. @param {Shard[]} groups those of one tenant @returns {Record<string, Node[]>} */
export function shardTable(groups) {
  const bare = groups.filter((group) => group.buckets === 0 && group.tenant === tenantOf(group));
  const notes = bare.map(({ group, state, why, leader, replicas }) => {
    const place = `leader ${leader ?? 'unknown'}, replicas ${replicas.map(replicaText).join(', ')}`;
    return document.createTextNode(`Group ${group} holds the users and settings: ${why ?? state}, ${place}.`);
  });
  return { shards: shardRows(groups.filter((group) => !bare.includes(group))), primary: notes };
}

/** @param {Shard[]} shards @returns {Element[]} */
function shardRows(shards) {
  const rows = shards.map((shard) => {
    const isNew = shard.buckets === 0 && shard.state === 'no leader';
    return element(
      'tr',
      {},
      element('td', {}, element('strong', {}, `${shard.group}`)),
      stateCell(isNew ? 'starting' : shard.state, shard.why),
      cell('Leader', shard.leader?.toString()),
      cell('Replicas', shard.replicas.map(replicaText).join(', ')),
      cell('Buckets', `${shard.buckets}`),
      cell('Data', bytes(shard.bytes)),
    );
  });
  return rows.length ? rows : [element('tr', {}, element('td', { colspan: '6', class: 'quiet' }, 'Unknown: no leader has answered.'))];
}

/** Adds up the histograms of all members. The most frequent command comes first. @param {Overview} overview @returns {Element[]} */
export function latencyRows({ reports }) {
  /** @type {Map<string, [number, number][]>} */
  const merged = new Map();
  for (const [command, buckets] of reports.flatMap(({ activity }) => Object.entries(activity?.latencies ?? {}))) {
    merged.set(command, [...(merged.get(command) ?? []), ...buckets]);
  }
  const commands = [...merged].map(([command, buckets]) => ({ command, buckets, calls: buckets.reduce((sum, [, n]) => sum + n, 0) }));
  const rows = commands.sort((a, b) => b.calls - a.calls).map(({ command, buckets, calls }) => {
    buckets.sort(([a], [b]) => a - b);
    const percentiles = PERCENTILES.map((share) => {
      let seen = 0;
      const bucket = buckets.find(([, n]) => (seen += n) >= calls * share);
      return cell(`p${share * 100}`, bucket && duration(bucket[0] / 1e6));
    });
    const name = element('td', {}, element('code', {}, command.replace('|', ' ').toUpperCase()));
    return element('tr', {}, name, cell('Calls', calls.toLocaleString('en')), ...percentiles);
  });
  return rows.length ? rows : [element('tr', {}, element('td', { colspan: '5', class: 'quiet' }, 'No commands yet.'))];
}
