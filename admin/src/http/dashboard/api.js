// Requests to the member that has served the page, and the types of their responses.

/**
 * @typedef {{id: number, role: string, voter: boolean, client: string, health: string, lag: ?number, zone: ?string,
 *   clock_skew_ms: ?number, progress: ?{bytes: number, total: number}}} Member
 * @typedef {{members: Member[], leader: ?number, term: number, group: string, changing: boolean, removed: boolean,
 *   witnesses: number[]}} Group
 * @typedef {{id: number, version: string, keys: number, warnings?: string[], failed?: string}} Status
 * @typedef {{at_ms: number, commands: number, writes: number, write_us: number, memory: number, p99_us?: number}} Sample
 * @typedef {{dir: string, last_ms: number, last_bytes: number, running: boolean, failed: boolean}} Backups
 * @typedef {{resident_bytes: number, memory_limit: number, maxmemory: number, data_limit: number}} Process
 * @typedef {{db: number, key: string, amount: number}} RankedKey
 * @typedef {{samples: Sample[], events: {at_ms: number, text: string, shard?: ?number}[], clients: number, backups?: ?Backups,
 *   tenant_events?: {at_ms: number, tenant: string, text: string}[], rates?: Record<string, number>,
 *   latencies?: Record<string, [number, number][]>, memory?: Record<string, number>, process?: Process,
 *   day?: Sample[], largest?: RankedKey[], busiest?: RankedKey[], users?: {name: string, rules: string}[], user_count?: number,
 *   client_kinds?: ?[{host: string, user: string, name: string}, number][], access?: {tls: boolean, password: boolean, port: ?number},
 *   event_streams?: EventStream[],
 *   slow: {at_ms: number, took_us: number, command: string, client: string, tenant?: string}[]}} Activity
 * @typedef {{stream: string, db: number, waiting: number, dropped: number}} EventStream
 * @typedef {{status: Status, activity: ?Activity}} Report
 * @typedef {{state: string, sources: string[], error: ?string, lag_bytes: number, age_ms: number, warnings: string[]}} Link
 * @typedef {{name: string, addresses: string[], state: string, lag_ms: ?number, backlog_keys: number, sent_bytes: number,
 *   error: ?string, clock_skew_ms?: ?number}} Peer
 * @typedef {{name: string, state: string, is_joining: boolean, recorded_keys: number, tombstones: number, conflicts: number, peers: Peer[]}} Site
 * @typedef {{name: string, state: string, leader: ?number, port: ?number, tls: boolean, allow_migrate: boolean, keys: number,
 *   used_memory: number, maxmemory: ?number, maxmemory_policy: string, replicas: ?number, shards: number, voters: number[],
 *   stored_bytes: ?number, local_bytes: ?number, local_memory: ?number, enforced: boolean, ram: ?number, flash: ?Flash,
 *   max_requests: ?number, max_write_bytes: ?number, index_memory: ?number, index_bytes: number, indexes: Index[],
 *   read_replicas: number}} Tenant
 * @typedef {{name: string, documents: number, bytes: number, failed_documents: number, lag_ms: number, progress: number,
 *   last_failure: ?{key: string, reason: string}, paused: ?string}} Index
 * @typedef {{memory_bytes: number, index_bytes: number, flash_bytes: number, loads: number, accesses: number,
 *   load_p99_us: number}} Flash
 * @typedef {{member: number, state: string, progress: ?{bytes: number, total: number}}} Replica
 * @typedef {{group: number, tenant: string, state: string, why: ?string, leader: ?number, bytes: number, buckets: number,
 *   replicas: Replica[]}} Shard
 * @typedef {{tenant: string, shards: number, buckets_left: number, state: string}} Resharding
 * @typedef {{members: {id: number, state: string, replicas: number, leaders: number}[], shards: Shard[],
 *   resharding: Resharding[]}} Placement
 * @typedef {{tenants: number, keys: number, data_bytes: number, used_memory: number, moving_shards: number,
 *   troubles: {tenant: string, shard: ?number, code: string, message: string}[]}} Cluster
 * @typedef {{question: string, consequence: string, verb: string, fields?: Element[], run: () => Promise<string>}} Action
 * @typedef {{id: number, now_ms: number, lost_majority: ?string, group: Group, reports: Report[], knows_link: boolean,
 *   link: ?Link, site: ?Site, tenants: ?Tenant[], placement: ?Placement, cluster: ?Cluster, is_viewer?: boolean}} Overview
 */

const TOKEN = 'quorate-admin-token';

/** The member has answered with an error. */
export class Refusal extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** @param {string} token */
export function rememberToken(token) {
  // A header consists of bytes, and the member compares those of UTF-8.
  sessionStorage.setItem(TOKEN, String.fromCharCode(...new TextEncoder().encode(token)));
}

/** @returns {boolean} whether there was one */
export function forgetToken() {
  const had = sessionStorage.getItem(TOKEN) !== null;
  sessionStorage.removeItem(TOKEN);
  return had;
}

/**
 * @param {string} method
 * @param {string} path relative to the page, so that a proxy may put it below a prefix
 * @param {{body?: object, signal?: AbortSignal}} options
 * @returns {Promise<Response>}
 */
export async function request(method, path, { body, signal } = {}) {
  const headers = new Headers({ 'Content-Type': body instanceof Blob ? 'application/octet-stream' : 'application/json' });
  const token = sessionStorage.getItem(TOKEN);
  if (token !== null) headers.set('Authorization', `Bearer ${token}`);
  const response = await fetch(path, { method, headers, signal, body: body instanceof Blob ? body : JSON.stringify(body) });
  if (response.ok) return response;
  const error = await response.json().catch(() => ({ message: `HTTP status ${response.status}`, hint: 'try again' }));
  throw new Refusal(response.status, `${error.message}; ${error.hint}`);
}
