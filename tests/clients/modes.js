// Writes and reads with ioredis or node-redis until standard input ends. Prints `ok` or `error` for each attempt.

import Redis from 'ioredis';
import { createClient, createCluster, createSentinel } from 'redis';
import { done, fail, sleep, state } from './run.js';

const [, , library, mode, ...addresses] = process.argv;
const nodes = addresses.map((address) => address.split(':')).map(([host, port]) => ({ host, port: Number(port) }));

const create = {
  ioredis: {
    plain: () => new Redis(nodes[0]),
    sentinel: () => new Redis({ sentinels: nodes, name: 'mymaster' }),
    cluster: () => new Redis.Cluster(nodes),
  },
  'node-redis': {
    plain: () => createClient({ socket: nodes[0] }),
    sentinel: () => createSentinel({ name: 'mymaster', sentinelRootNodes: nodes }),
    cluster: () => createCluster({ rootNodes: nodes.map((socket) => ({ socket })) }),
  },
};
// Connections break when members die.
const client = create[library][mode]().on('error', () => {});
const isIoredis = library === 'ioredis';
if (!isIoredis) await client.connect();
const call = (name, ...args) => client[isIoredis ? name.toLowerCase() : name](`${library}-${mode}`, ...args);

const acknowledged = [];
for (let number = 1; !state.stopped; number++) {
  try {
    await call('sAdd', `${number}`);
    acknowledged.push(`${number}`);
    if (!(await call('sIsMember', `${number}`))) fail(`${number} is not visible`);
    done('ok');
  } catch (error) {
    done('error');
    console.error(`${error}`);
  }
  await sleep(20);
}
const found = new Set(await call('sMembers'));
const lost = acknowledged.filter((number) => !found.has(number));
if (lost.length > 0) fail(`lost: ${lost}`);
process.exit(0);
