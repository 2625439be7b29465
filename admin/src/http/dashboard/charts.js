// Charts of the last minutes, with one line for each member.

import { bytes, count, duration, element } from './dom.js';

/** @typedef {import('./api.js').Sample} Sample */
/** @typedef {{title: string, value: (now: Sample, before: Sample) => number, format: (value: number) => string}} Chart */

const SPAN_MS = 300_000;
/** A line ends where samples are further apart. */
const GAP_MS = 5000;

/** @type {Record<string, Chart>} A value that is negative, as after CONFIG RESETSTAT, or no number, is left out. */
const CHARTS = {
  commands: {
    title: 'Commands per second',
    value: (now, before) => Math.round((1000 * (now.commands - before.commands)) / (now.at_ms - before.at_ms)),
    format: count,
  },
  writes: {
    title: 'Mean latency of writes',
    value: (now, before) => (now.write_us - before.write_us) / (now.writes - before.writes) / 1000,
    format: duration,
  },
  p99: { title: 'Latency of commands, p99', value: (now) => (now.p99_us || NaN) / 1000, format: duration },
  memory: { title: 'Memory', value: (now) => now.memory, format: bytes },
  data: { title: 'Data', value: (now) => now.memory, format: bytes },
};

/** @param {import('./api.js').Overview} overview @returns {number} the sum of all members in their last interval */
export function commandsPerSecond({ reports }) {
  const rates = reports.map(({ activity }) => {
    const [before, now] = activity?.samples.slice(-2) ?? [];
    return now ? Math.max(0, CHARTS.commands.value(now, before)) : 0;
  });
  return rates.reduce((sum, rate) => sum + rate, 0);
}

/** @param {number} id of a member @returns {string} the class that gives it its colour */
export function series(id) {
  return `series-${(id + 4) % 5}`;
}

/** @param {import('./api.js').Overview} overview @param {boolean} ofTenant @returns {Element[]} */
export function charts({ reports, now_ms }, ofTenant) {
  const { commands, writes, p99, memory, data } = CHARTS;
  const oldest = Math.min(...reports.map(({ activity }) => activity?.samples[0]?.at_ms ?? now_ms));
  const minutes = Math.ceil(Math.min(SPAN_MS, Math.max(1, now_ms - oldest)) / 60_000);
  return (ofTenant ? [commands, p99, data] : [commands, writes, memory]).map(({ title, value, format }) => {
    const lines = reports.map(({ status, activity }) => {
      const samples = activity?.samples ?? [];
      const points = samples.slice(1).map((sample, at) => ({ ms: sample.at_ms, y: value(sample, samples[at]) }));
      return { id: status.id, points: points.filter(({ ms, y }) => y >= 0 && y < Infinity && now_ms - ms <= SPAN_MS) };
    });
    const peak = Math.max(0, ...lines.flatMap(({ points }) => points.map(({ y }) => y)));
    const paths = lines.map(({ id, points }) => {
      const steps = points.map(({ ms, y }, at) => {
        const pen = at > 0 && ms - points[at - 1].ms < GAP_MS ? 'L' : 'M';
        return `${pen}${100 - (now_ms - ms) / (minutes * 600)} ${98 - (92 * y) / (peak || 1)}h0`;
      });
      return element('path', { class: series(id), d: steps.join('') });
    });
    const latest = lines.map(({ id, points }) => {
      const last = points.findLast(({ ms }) => now_ms - ms < GAP_MS);
      return element('span', { class: series(id) }, `${id}: ${last ? format(last.y) : '–'}`);
    });
    const label = `${title} of each member in the last ${minutes} min, at most ${format(peak)}`;
    return element(
      'section',
      { class: 'card' },
      element('h2', {}, title),
      element('p', { class: 'scale' }, element('span', {}, `peak ${format(peak)}`), `by member, last ${minutes} min`),
      element('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': label }, ...paths),
      element('p', { class: 'scale' }, ...latest),
    );
  });
}
