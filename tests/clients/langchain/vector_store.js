// The vector store of LangChain.js, on node-redis 4: its searches find exactly the acknowledged documents.

import assert from 'node:assert/strict';
import { RedisVectorStore } from '@langchain/redis';
import {
  ClientClosedError,
  ConnectionTimeoutError,
  createClient,
  ErrorReply,
  SocketClosedUnexpectedlyError,
} from 'redis';
import { connection, done, sleep, state } from '../run.js';

const COLORS = ['red', 'green', 'blue'];
// The number of documents that exist at a time.
const WINDOW = 16;
// The errors that a failover may cause.
const UNAVAILABLE = /^(UNKNOWN|CLUSTERDOWN|TRYAGAIN) /;
const DISCONNECTIONS = [ClientClosedError, ConnectionTimeoutError, SocketClosedUnexpectedlyError];

// A toy embedding: the number in a text is its place on a line.
const embed = (text) => [Number(text.split(' ')[1]), 1];
const embeddings = { embedQuery: async (text) => embed(text), embedDocuments: async (texts) => texts.map(embed) };

const client = createClient({ socket: { host: connection.host, port: connection.port, reconnectStrategy: 50 } });
client.on('error', (error) => console.error(error.message));
await client.connect();

const indexOptions = { ALGORITHM: 'HNSW', DISTANCE_METRIC: 'L2' };
const store = new RedisVectorStore(embeddings, { redisClient: client, indexName: 'stories', indexOptions });

function isFromFailover(error) {
  if (error instanceof ErrorReply) {
    // The store takes any error of FT.INFO for a missing index, and then creates it again.
    return UNAVAILABLE.test(error.message) || error.message === 'Index already exists';
  }
  return error.syscall !== undefined || DISCONNECTIONS.some((type) => error instanceof type);
}

// Repeats a call that a failover has interrupted. Any other error ends the program.
async function insist(call) {
  for (;;) {
    try {
      return await call();
    } catch (error) {
      if (!isFromFailover(error)) throw error;
      await sleep(50);
    }
  }
}

// Fails unless the first result of the query is the expected one. Each check counts as a job.
async function expect(query, expected) {
  assert.deepEqual(await insist(query), expected);
  done('');
}

// The store indexes metadata as one text, in which quotes belong to their words. So a color needs spaces around it.
const story = (number) => ({
  pageContent: `story ${number}`,
  metadata: { about: `a ${COLORS[number % COLORS.length]} fox` },
});
const shown = (documents) => documents.map(({ pageContent, metadata }) => ({ pageContent, metadata }));

// The newest first, which is also the order of their distances from it.
const stories = [];
for (let number = 0; !state.stopped; number++) {
  const newest = story(number);
  await insist(() => store.addDocuments([newest], { keys: [`${store.keyPrefix}${number}`] }));
  stories.unshift(newest);
  if (stories.length > WINDOW) {
    await insist(() => store.delete({ ids: [number - WINDOW] }));
    stories.pop();
  }

  const search = async (count, filter) => shown(await store.similaritySearch(newest.pageContent, count, filter));
  const red = stories.filter(({ metadata }) => metadata.about.includes('red'));
  await expect(() => search(5), stories.slice(0, 5));
  await expect(() => search(3, ['red']), red.slice(0, 3));
  await expect(async () => Number((await client.ft.info('stories')).numDocs), stories.length);
}
process.exit(0);
