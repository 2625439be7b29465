// How to connect to a tenant, and who uses which of its keys.

import { bytes, code, count, element, item, plural } from './dom.js';

/** @typedef {import('./api.js').Overview} Overview */
/** @typedef {import('./api.js').Activity} Activity */

/** The length of a ranking. */
const LISTED = 10;

/** @param {Overview} overview @param {import('./api.js').Tenant} tenant @returns {Record<string, Element[]>} */
export function usage(overview, tenant) {
  const all = overview.reports.flatMap(({ activity }) => activity ?? []);
  /** @param {import('./api.js').RankedKey} ranked @returns {[string, number]} */
  const keyed = ({ db, key, amount }) => [db ? `${key} (database ${db})` : key, amount];
  /** @type {[string, number][]} */
  const clients = all.flatMap((one) => one.client_kinds ?? []).map(([{ host, user, name }, n]) => [`${user}@${host} ${name}`, n]);

  return {
    connect: connect(overview, tenant),
    users: users(all.find((one) => one.users)),
    clients: ranking(clients, (n) => plural(n, 'connection'), 'No client is connected.'),
    // After a change of the leader, two members report the same keys.
    largest: ranking([...new Map(all.flatMap((one) => one.largest ?? []).map(keyed))], bytes, 'None found yet.'),
    busiest: ranking(all.flatMap((one) => one.busiest ?? []).map(keyed), (n) => `${count(n)} calls`, 'No key stands out yet.'),
  };
}

/**
 * Adds up the amounts of each name, and lists the highest.
 * @param {[string, number][]} amounts @param {(sum: number) => string} format @param {string} none @returns {Element[]}
 */
function ranking(amounts, format, none) {
  /** @type {Map<string, number>} */
  const sums = new Map();
  for (const [name, amount] of amounts) sums.set(name, (sums.get(name) ?? 0) + amount);
  const first = [...sums].sort(([, a], [, b]) => b - a).slice(0, LISTED);
  return first.length ? first.map(([name, sum]) => item(format(sum), code(name))) : [item('', none)];
}

/** @param {Overview} overview @param {import('./api.js').Tenant} tenant @returns {Element[]} */
function connect({ id, group, reports }, { name, tls }) {
  const access = reports.find(({ status }) => status.id === id)?.activity?.access;
  const [, host, port] = /^(.*):(\d+)$/.exec(group.members.find((member) => member.id === id)?.client ?? '') ?? [];
  if (!access || !host) return [item('', 'Unknown: this member has not opened the tenant.')];

  const user = name === 'default' ? name : `${name}.default`;
  /** @param {boolean} isSecure @param {string} login @param {number | string} to @returns {Element} */
  const url = (isSecure, login, to) => code(`redis${isSecure ? 's' : ''}://${access.password ? `${login}:PASSWORD@` : ''}${host}:${to}`);
  const flags = `${access.tls ? ' --tls' : ''}${access.password ? ` --user ${user} --askpass` : ''}`;
  return [
    item('URL', url(access.tls, user, port)),
    ...(access.port ? [item('Own port', url(tls, 'default', access.port))] : []),
    item('Terminal', code(`redis-cli -h ${host.replace(/[[\]]/g, '')} -p ${port}${flags}`)),
    item('Any member', code(group.members.map(({ client }) => client).join(', '))),
  ];
}

/** @param {Activity} [activity] @returns {Element[]} */
function users(activity) {
  const listed = activity?.users ?? [];
  const items = listed.map(({ name, rules }) => item('', element('strong', {}, name), ' ', code(rules)));
  const more = (activity?.user_count ?? 0) - listed.length;
  return more > 0 ? [...items, item('', `and ${more} more`)] : items;
}
