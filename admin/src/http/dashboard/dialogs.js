// The dialogs that create, change, restore and delete tenants.

import { Refusal, request } from './api.js';
import { element } from './dom.js';

/** @typedef {import('./api.js').Action} Action */
/** @typedef {import('./api.js').Tenant} Tenant */

const MB = 2 ** 20;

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
function options(tenant) {
  const { name, maxmemory, maxmemory_policy = 'noeviction', port, tls = false, allow_migrate = false, replicas, shards } = tenant;
  const isDefault = name === 'default';
  const quota = field('Quota in MB', { value: maxmemory ? `${maxmemory / MB}` : '', placeholder: 'none' });
  const limit = tenant.local_memory ? `${tenant.local_memory / MB}` : '';
  const local = field('Local memory in MB', { value: limit, placeholder: 'follows the quota' });
  const enforce = field('Enforce both limits', { type: 'checkbox', checked: tenant.enforced ?? false });
  const limits = [quota, local, ...(name ? [enforce] : [])];
  const present = tenant.ram ? `${tenant.ram / MB}` : '';
  const ram = field('RAM in MB, with the rest on flash', { value: present, placeholder: 'no flash' });
  const policy = field('Eviction policy', { value: maxmemory_policy });
  const parts = field('Shards', { value: `${shards ?? ''}`, placeholder: '1' });
  const force = field('Split even if recent requests would fail', { type: 'checkbox' });
  const copies = field(isDefault ? 'Replicas, with several shards' : 'Replicas', { value: `${replicas ?? ''}`, placeholder: '3' });
  const { read_replicas = 0 } = tenant;
  const readers = field('Read replicas', { value: read_replicas ? `${read_replicas}` : '', placeholder: 'none' });
  const own = field('Port', { value: `${port ?? ''}`, placeholder: 'none' });
  const secure = field('TLS on that port', { type: 'checkbox', checked: tls });
  const migrate = field('Allow MIGRATE', { type: 'checkbox', checked: allow_migrate });
  const password = field('New password', { type: 'password', autocomplete: 'new-password', placeholder: 'optional' });
  const layout = [parts, ...(shards === 1 ? [force] : []), copies, readers];
  const fields = isDefault ? [ram, policy, ...layout, password] : [...limits, ram, policy, ...layout, own, secure, migrate, password];
  /** @param {HTMLInputElement} input @param {?number} [present] @returns {number | undefined} */
  const changed = (input, present) => ([0, present].includes(number(input)) ? undefined : number(input));
  return {
    rows: fields.map(({ row }) => row),
    read: () => ({
      // The tenant's users may have changed it meanwhile.
      maxmemory_policy: policy.input.value === maxmemory_policy ? undefined : policy.input.value.trim(),
      ram: ram.input.value === present ? undefined : Math.round(number(ram.input) * MB),
      shards: changed(parts.input, shards),
      force: force.input.checked || undefined,
      // A cluster may have fewer members than the present number.
      replicas: changed(copies.input, replicas),
      // A cluster below feature level 8 rejects this.
      read_replicas: number(readers.input) === read_replicas ? undefined : number(readers.input),
      password: password.input.value || undefined,
      ...(!isDefault && {
        maxmemory: Math.round(number(quota.input) * MB),
        // Only if they have changed: a cluster below feature level 5 rejects them, and the limit may follow the quota.
        local_memory: local.input.value === limit ? undefined : Math.round(number(local.input) * MB),
        enforce: enforce.input.checked === Boolean(tenant.enforced) ? undefined : enforce.input.checked,
        port: number(own.input),
        tls: secure.input.checked,
        allow_migrate: migrate.input.checked,
      }),
    }),
  };
}

/** @param {?string} [warning] @returns {string} */
function warn(warning) {
  return warning ? `Warning: ${warning}. ` : '';
}

/** @param {Promise<Response>} response @param {string} otherwise its password, unless that is generated @returns {Promise<string>} */
async function welcome(response, otherwise) {
  const { tenant, password, warning } = await (await response).json();
  const login = `${warn(warning)}Clients log in as ${tenant.name}.default`;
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
      consequence:
        (tenant.name === 'default'
          ? 'Its memory limit and its ports are settings of the members. '
          : 'Above its quota, a tenant evicts keys or rejects writes, as its policy says. ') +
        'Clients keep working while its keys move to another number of shards.',
      verb: 'Change',
      fields: rows,
      run: async () => {
        const response = await request('PATCH', `v1/tenants/${tenant.name}`, { body: read() });
        return `${warn((await response.json()).warning)}Changed.`;
      },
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
