// Prints the jobs per second that a queue of BullMQ completes while it has a backlog. Arguments: host, port, backlog, seconds.

import { Queue, Worker } from 'bullmq';

const [, , host, port, backlog, seconds] = process.argv;
const [connection, name] = [{ host, port: Number(port) }, `backlog-${backlog}`];
const opts = { removeOnComplete: true };
const CONCURRENCY = 16;

const queue = new Queue(name, { connection });
const wanted = Number(backlog) + CONCURRENCY;
for (let waiting = await queue.getWaitingCount(); waiting < wanted; waiting += 1000) {
  await queue.addBulk(Array.from({ length: Math.min(1000, wanted - waiting) }, () => ({ name: 'work', data: {}, opts })));
}

// Each job adds the next one, so the backlog stays.
const worker = new Worker(name, async () => void (await queue.add('work', {}, opts)), { connection, concurrency: CONCURRENCY });
let completed = 0;
worker.on('completed', () => completed++);
const fail = (error) => {
  console.error(error);
  process.exit(1);
};
worker.on('error', fail).on('failed', (_, error) => fail(error));

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
await sleep(500);
const [before, began] = [completed, performance.now()];
await sleep(1000 * Number(seconds));
console.log(((completed - before) * 1000) / (performance.now() - began));
await worker.close();
await queue.close();
