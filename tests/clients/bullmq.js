// A queue of BullMQ: every job whose addition was acknowledged is completed.

import { Queue, Worker } from 'bullmq';
import { connection, done, fail, sleep, state, strict, tolerate } from './run.js';

const queue = new Queue('jobs', { connection });
// A worker that loses its connection also loses its jobs; others take them over after these times.
// One that keeps its connection has the default, so that a slow machine takes no job from it.
const lockDuration = strict ? 30000 : 3000;
const options = { connection, concurrency: 8, lockDuration, stalledInterval: 1000, maxStalledCount: 100 };
const worker = new Worker('jobs', async () => sleep(1), options);
worker.on('completed', (job) => done(job.id));
queue.on('error', tolerate);
worker.on('error', tolerate);

const acknowledged = [];
const produce = async (producer) => {
  for (let n = 0; !state.stopped; n++) {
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
for (const id of acknowledged) {
  const jobState = await queue.getJobState(id);
  if (jobState !== 'completed') fail(`job ${id}: ${jobState}, ${(await queue.getJob(id))?.failedReason}`);
}
if (acknowledged.length === 0) fail('no job was acknowledged');
process.exit(0);
