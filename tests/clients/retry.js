// The retry loop of docs/clients.md: each increment runs once.

import { readFileSync } from 'node:fs';
import Redis from 'ioredis';
import { connection, done, fail, sleep, state } from './run.js';

const [, code] = readFileSync('../../docs/clients.md', 'utf8').match(/```js\n(.*?)```/s);
const { runOnce } = await import(`data:text/javascript,${encodeURIComponent(code)}`);

const client = new Redis({ ...connection, maxRetriesPerRequest: 20 });
client.on('error', () => {});
for (let n = 1; !state.stopped; n++) {
  const reply = await runOnce(client, 'INCR', 'js');
  if (reply !== n) fail(`increment ${n} returned ${reply}`);
  done(n);
  await sleep(1);
}
client.disconnect();
