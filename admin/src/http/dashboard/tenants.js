// The rows of the tenants, and the dialogs that change them.

import { Refusal, request } from './api.js';
import { byId, bytes, cell, element } from './dom.js';

/** @typedef {import('./api.js').Action} Action */
/** @typedef {import('./api.js').Shard} Shard */
/** @typedef {import('./api.js').Tenant} Tenant */

const MB = 2 ** 20;

const BUCKETS_HEADING = element('th', {}, 'Buckets');

/** @param {import('./api.js').Replica} replica @returns {string} */
function replicaText({ member, state, progress }) {
  const percent = progress?.total ? ` ${Math.floor((100 * progress.bytes) / progress.total)} %` : '';
  return state === 'voter' ? `${member}` : `${member} (${state}${percent})`;
}

/** @param {string} state @param {?string} [why] @returns {Element} */
function stateCell(state, why) {
  return cell('State', why ? `${state}: ${why}` : state, { ok: 'good', 'no leader': 'bad' }[state] ?? 'warn');
}

/**
 * Each tenant, followed by its further shards (TENANT:GROUP). The table has a column of buckets only while such a shard exists.
 * @param {Tenant[]} tenants @param {Shard[]} shards @returns {Element[]}
 */
export function tenantRows(tenants, shards) {
  const hasBuckets = shards.some((shard) => shard.tenant.includes(':'));
  if (hasBuckets) byId('tenants').closest('table')?.querySelector('th:last-child')?.before(BUCKETS_HEADING);
  else BUCKETS_HEADING.remove();
  const byName = new Map(shards.map((shard) => [shard.tenant, shard]));
  return tenants.flatMap((tenant) => [
    tenantRow(tenant, hasBuckets, byName.get(tenant.name)),
    ...shards.filter((shard) => shard.tenant.startsWith(`${tenant.name}:`)).map(shardRow),
  ]);
}

/** @param {Shard} shard @returns {Element} */
function shardRow(shard) {
  return element(
    'tr',
    {},
    element('td', {}, shard.tenant),
    stateCell(shard.state, shard.why),
    cell('Leader', shard.leader?.toString()),
    cell('Replicas', shard.replicas.map(replicaText).join(', ')),
    cell('Port', null),
    cell('Keys', null),
    cell('Data', bytes(shard.bytes)),
    cell('Quota', null),
    cell('Buckets', `${shard.buckets}`),
    element('td', {}),
  );
}

/** @param {Tenant} tenant @param {boolean} hasBuckets @param {Shard} [shard] its first group @returns {Element} */
function tenantRow({ name, state: seen, leader, port, tls, keys, used_memory, maxmemory }, hasBuckets, shard) {
  const state = seen === 'ok' && shard ? shard.state : seen;
  /** @param {string} action @param {string} label @returns {Element} */
  const button = (action, label) =>
    element('button', { 'data-action': action, 'data-name': name, 'aria-label': `${label}: tenant ${name}` }, label);
  const buttons = name === 'default' ? [] : [button('set', 'Change'), button('delete', 'Delete')];
  return element(
    'tr',
    {},
    element('td', {}, element('strong', {}, name)),
    stateCell(state, shard?.why),
    cell('Leader', leader?.toString()),
    cell('Replicas', shard?.replicas.map(replicaText).join(', ')),
    cell('Port', port ? `${port}${tls ? ' (TLS)' : ''}` : null),
    cell('Keys', keys.toLocaleString('en')),
    cell('Data', bytes(used_memory)),
    cell('Quota', maxmemory ? bytes(maxmemory) : null),
    hasBuckets && cell('Buckets', shard?.buckets.toString()),
    element('td', {}, element('div', { class: 'buttons' }, ...buttons)),
  );
}

/** @param {string} label @param {Partial<HTMLInputElement>} properties @returns {{row: Element, input: HTMLInputElement}} */
function field(label, properties = {}) {
  const input = Object.assign(document.createElement('input'), { autocomplete: 'off' }, properties);
  return { row: element('label', {}, label, input), input };
}

/** @param {HTMLInputElement} input @returns {number} 0 if it is empty */
function number({ value }) {
  if (!/^\s*(\d+(\.\d+)?)?\s*$/.test(value)) throw new Refusal(400, `"${value}" is no number; nothing was changed`);
  return Number(value);
}

/** @param {Partial<Tenant>} tenant @returns {{rows: Element[], read: () => object}} the fields for what an operator sets */
function options({ maxmemory, maxmemory_policy = 'noeviction', port, tls = false, allow_migrate = false, replicas }) {
  const quota = field('Quota in MB', { value: maxmemory ? `${maxmemory / MB}` : '', placeholder: 'none' });
  const policy = field('Eviction policy', { value: maxmemory_policy });
  const own = field('Port', { value: `${port ?? ''}`, placeholder: 'none' });
  const copies = field('Replicas', { value: `${replicas ?? ''}`, placeholder: '3' });
  const secure = field('TLS on that port', { type: 'checkbox', checked: tls });
  const migrate = field('Allow MIGRATE', { type: 'checkbox', checked: allow_migrate });
  const password = field('New password', { type: 'password', autocomplete: 'new-password', placeholder: 'optional' });
  return {
    rows: [quota, policy, own, copies, secure, migrate, password].map(({ row }) => row),
    read: () => ({
      maxmemory: Math.round(number(quota.input) * MB),
      // The tenant's users may have changed it meanwhile.
      maxmemory_policy: policy.input.value === maxmemory_policy ? undefined : policy.input.value.trim(),
      port: number(own.input),
      // A cluster may have fewer members than the present number.
      replicas: [0, replicas].includes(number(copies.input)) ? undefined : number(copies.input),
      tls: secure.input.checked,
      allow_migrate: migrate.input.checked,
      password: password.input.value || undefined,
    }),
  };
}

/** @param {Promise<Response>} response @param {string} otherwise its password, unless that is generated @returns {Promise<string>} */
async function welcome(response, otherwise) {
  const { tenant, password } = await (await response).json();
  const login = `Clients log in as ${tenant.name}.default`;
  return password ? `${login}. Its password is shown only this once: ${password}` : `${login}, with ${otherwise}.`;
}

/** @returns {Action} */
export function createTenant() {
  const [name, { rows, read }] = [field('Name'), options({})];
  return {
    question: 'Create a tenant?',
    consequence: 'It is a complete Redis with its own data, users and channels. Unless you enter a password, it gets a generated one.',
    verb: 'Create',
    fields: [name.row, ...rows],
    run: async () => {
      const body = { name: name.input.value.trim(), ...read() };
      return welcome(request('POST', 'v1/tenants', { body }), 'your password');
    },
  };
}

/** @returns {Action} */
export function restoreTenant() {
  const [name, file] = [field('Name'), field('Backup', { type: 'file' })];
  const from = field('Name in the backup', { placeholder: 'the same' });
  return {
    question: 'Restore a tenant?',
    consequence: 'A new tenant gets the data, users and settings of one tenant in a backup.',
    verb: 'Restore',
    fields: [name.row, file.row, from.row],
    run: async () => {
      const [body, target] = [file.input.files?.[0], encodeURIComponent(name.input.value.trim())];
      if (!body || !target) throw new Refusal(400, 'Choose a name and a backup.');
      const source = encodeURIComponent(from.input.value.trim()) || target;
      return welcome(request('POST', `v1/tenants/${target}/restore?from=${source}`, { body }), 'the password of the backup');
    },
  };
}

/** @type {Record<string, (tenant: Tenant) => Action>} */
export const TENANT_ACTIONS = {
  set: (tenant) => {
    const { rows, read } = options(tenant);
    return {
      question: `Change ${tenant.name}?`,
      consequence: 'Above its quota, a tenant evicts keys or refuses writes, as its policy says.',
      verb: 'Change',
      fields: rows,
      run: async () => request('PATCH', `v1/tenants/${tenant.name}`, { body: read() }).then(() => 'Changed.'),
    };
  },
  delete: ({ name, keys }) => {
    const typed = field('To confirm, type its name');
    return {
      question: `Delete ${name}?`,
      consequence: `This destroys its ${keys.toLocaleString('en')} keys on all members, and disconnects its clients.`,
      verb: 'Delete',
      fields: [typed.row],
      run: async () => {
        if (typed.input.value.trim() !== name) throw new Refusal(400, 'The name does not match; nothing was changed.');
        return request('DELETE', `v1/tenants/${name}?confirm=${name}`).then(() => `${name} was deleted.`);
      },
    };
  },
};
