// Charts of the last minutes or the last day, with one line for each member.

import { byId, bytes, count, duration, element, time } from './dom.js';

/** @typedef {import('./api.js').Sample} Sample */
/** @typedef {{title: string, value: (now: Sample, before: Sample) => number, format: (value: number) => string, unit?: string}} Chart */

/** A chart grows in steps up to its longest span. A line ends where samples are further apart than the gap. */
const SPANS = {
  samples: { longestMs: 300_000, stepMs: 60_000, gapMs: 5000 },
  day: { longestMs: 86_400_000, stepMs: 3_600_000, gapMs: 900_000 },
};

/** The number of classes `series-N` in style.css. */
const COLOURS = 5;

/** @type {?number} Where the pointer is on the time axis, from 0 to 1. */
let pointer = null;

/** @type {Record<string, Chart>} A value that is negative, as after CONFIG RESETSTAT, or no number, is left out. */
const CHARTS = {
  commands: {
    title: 'Commands per second',
    value: (now, before) => Math.round((1000 * (now.commands - before.commands)) / (now.at_ms - before.at_ms)),
    format: count,
    unit: '/s',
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

/**
 * A member's colour follows its rank, not its id: after replacements, the members 1 and 6 of a small cluster must still differ.
 * @param {number} id of a member @param {import('./api.js').Overview['group']} group @returns {string} the class with its colour
 */
export function series(id, { members }) {
  const rank = members.filter((member) => member.id < id).length;
  return `series-${rank % COLOURS}`;
}

/** Makes all charts show the values under the pointer. @param {PointerEvent} event */
export function point({ target, clientX }) {
  const box = /** @type {Element} */ (target).closest('svg')?.getBoundingClientRect();
  pointer = box ? (clientX - box.left) / box.width : null;
}

/** @param {number} peak @param {Chart['format']} format @returns {number} a round value above it, whose half is round too */
function topOfAxis(peak, format) {
  const unit = format === bytes ? 1024 ** Math.floor(Math.log2(peak) / 10) : 1;
  const power = 10 ** Math.floor(Math.log10(peak / unit)) * unit;
  return peak > 0 ? 2 * Math.ceil(peak / power / 2) * power : 2;
}

/** @param {import('./api.js').Overview} overview @param {boolean} ofTenant @returns {Element[]} */
export function charts({ group, reports, now_ms }, ofTenant) {
  const source = /** @type {keyof typeof SPANS} */ (/** @type {HTMLSelectElement} */ (byId('span')).value);
  const { longestMs, stepMs, gapMs } = SPANS[source];
  const oldest = Math.min(...reports.map(({ activity }) => activity?.[source]?.[0]?.at_ms ?? now_ms));
  const spanMs = Math.ceil(Math.min(longestMs, Math.max(1, now_ms - oldest)) / stepMs) * stepMs;

  const { commands, writes, p99, memory, data } = CHARTS;
  return (ofTenant ? [commands, p99, data] : [commands, writes, memory]).map((chart) => {
    const lines = reports.map(({ status, activity }) => {
      const samples = activity?.[source] ?? [];
      const points = samples.slice(1).map((sample, at) => ({ ms: sample.at_ms, y: chart.value(sample, samples[at]) }));
      const shown = points.filter(({ ms, y }) => y >= 0 && y < Infinity && now_ms - ms <= spanMs);
      return { id: status.id, colour: series(status.id, group), points: shown };
    });
    return draw(chart, lines, { startMs: now_ms - spanMs, spanMs, gapMs });
  });
}

/**
 * @param {Chart} chart
 * @param {{id: number, colour: string, points: {ms: number, y: number}[]}[]} lines
 * @param {{startMs: number, spanMs: number, gapMs: number}} period
 * @returns {Element}
 */
function draw({ title, format, unit = '' }, lines, { startMs, spanMs, gapMs }) {
  const peak = Math.max(0, ...lines.flatMap(({ points }) => points.map(({ y }) => y)));
  const top = topOfAxis(peak, format);
  const paths = lines.map(({ colour, points }) => {
    const steps = points.map(({ ms, y }, at) => {
      const pen = at > 0 && ms - points[at - 1].ms < gapMs ? 'L' : 'M';
      return `${pen}${(100 * (ms - startMs)) / spanMs} ${99 - (98 * y) / top}h0`;
    });
    return element('path', { class: colour, d: steps.join('') });
  });

  const shownMs = startMs + spanMs * (pointer ?? 1);
  const values = lines.map(({ id, colour, points }) => {
    const near = points.filter(({ ms }) => Math.abs(ms - shownMs) < gapMs);
    const [nearest] = near.sort((a, b) => Math.abs(a.ms - shownMs) - Math.abs(b.ms - shownMs));
    const value = nearest ? format(nearest.y) + unit : '–';
    return element('span', { class: colour }, `● member ${id}: ${value}`);
  });

  /** @param {string} name @param {(share: number) => string} label @returns {Element} */
  const axis = (name, label) => element('p', { class: `scale ${name}` }, ...[0, 0.5, 1].map((share) => element('span', {}, label(share))));
  const plot = element(
    'div',
    { class: 'plot' },
    axis('y', (share) => format(top * (1 - share))),
    element(
      'svg',
      { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': `${title} of each member, at most ${format(peak)}` },
      element('path', { class: 'rule', d: 'M0 1h100M0 50h100M0 99h100' }),
      ...paths,
      pointer !== null && element('path', { class: 'cursor', d: `M${100 * pointer} 0v100` }),
    ),
    axis('x', (share) => time(startMs + spanMs * share).slice(-8, spanMs > SPANS.samples.longestMs ? -3 : undefined)),
  );
  const legend = element('p', { class: 'scale values' }, element('span', {}, pointer === null ? 'now' : time(shownMs)), ...values);
  return element('section', { class: 'card' }, element('h2', {}, title), plot, legend);
}
