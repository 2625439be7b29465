// What the programs for Node.js share.

const [, , host, port] = process.argv;

const addresses = (process.env.SENTINELS ?? '').split(' ').filter(Boolean).map((address) => address.split(':'));
const sentinels = addresses.map(([host, port]) => ({ host, port: Number(port) }));
const target = sentinels.length > 0 ? { sentinels, name: 'mymaster' } : { host, port: Number(port) };

// Commands wait for a new connection, as BullMQ requires.
export const connection = { ...target, maxRetriesPerRequest: null, retryStrategy: () => 50 };

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// Becomes true when standard input ends.
export const state = { stopped: false };
process.stdin.on('end', () => (state.stopped = true)).resume();

export const done = (job) => process.stdout.write(`${job}\n`);

export const fail = (message) => {
  console.error(message);
  process.exit(1);
};

// Connections break when members die, but with --strict the program's own member stays.
export const strict = process.argv.includes('--strict');
export const tolerate = (error) => strict && fail(error);
