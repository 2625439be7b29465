// A queue of BullMQ: every job whose addition was acknowledged is completed.

import { Queue, Worker } from 'bullmq';
import { connection, done, fail, sleep, state, strict, tolerate } from './run.js';

// Producers wait while this many jobs are open, so that the rest takes little time at the end. Without --strict, the worker
// misses the completion of some jobs.
const MAX_OPEN = strict ? 100 : Infinity;

const queue = new Queue('jobs', { connection });
// A worker that loses its connection also loses its jobs; others take them over after these times.
// One that keeps its connection keeps its jobs, however slow the machine is.
const lockDuration = strict ? 600000 : 3000;
const options = { connection, concurrency: 8, lockDuration, stalledInterval: 1000, maxStalledCount: 100 };
const worker = new Worker('jobs', async () => sleep(1), options);
let completed = 0;
worker.on('completed', (job) => {
  completed++;
  done(job.id);
});
queue.on('error', tolerate);
worker.on('error', tolerate);

const acknowledged = [];
const produce = async (producer) => {
  for (let n = 0; !state.stopped; n++) {
    while (!state.stopped && acknowledged.length - completed > MAX_OPEN) await sleep(10);
    const jobId = `${producer}-${n}`;
    try {
      await queue.add('work', {}, { jobId });
      acknowledged.push(jobId);
    } catch (error) {
      tolerate(error);
      // Perhaps added, perhaps not.
      await sleep(20);
    }
  }
};
await Promise.all([produce('a'), produce('b'), produce('c')]);

const open = ['wait', 'active', 'delayed', 'prioritized', 'waiting-children'];
while (Object.values(await queue.getJobCounts(...open)).some((count) => count > 0)) await sleep(100);
const finished = new Set(await queue.getRanges(['completed'], 0, -1));
for (const id of acknowledged.filter((id) => !finished.has(id))) {
  fail(`job ${id}: ${await queue.getJobState(id)}, ${(await queue.getJob(id))?.failedReason}`);
}
if (acknowledged.length === 0) fail('no job was acknowledged');
process.exit(0);
