// A member's resident memory, as a bar against its `memory-limit`.

import { bytes, cell, element } from './dom.js';

/** Above this share of its limit, a member uses its reserve. The alert QuorateProcessNearLimit has the same threshold. */
const NEAR_PERCENT = 90;

/** @param {?import('./api.js').Activity} [activity] @returns {Element} */
export function memoryCell(activity) {
  const process = activity?.process;
  if (process?.resident_bytes && process.memory_limit) return cell('Memory', gauge(process), 'memory');

  // Members before 0.6.0, and those without /proc, report only what they have allocated.
  const allocated = activity?.samples.at(-1)?.memory;
  if (allocated === undefined) return cell('Memory', null, 'memory');
  return cell('Memory', element('div', {}, `${bytes(allocated)} allocated`, note('no limit reported')), 'memory');
}

/** @param {string} text @returns {Element} */
function note(text) {
  return element('div', { class: 'scale' }, text);
}

/** @param {import('./api.js').Process} process @returns {Element} */
function gauge({ resident_bytes, memory_limit, maxmemory, data_limit }) {
  /** @param {number} value @returns {number} */
  const percent = (value) => Math.min(100, (100 * value) / memory_limit);
  const filled = Math.round(percent(resident_bytes));
  const isNear = percent(resident_bytes) > NEAR_PERCENT;

  const bar = element(
    'svg',
    { viewBox: '0 0 100 2', preserveAspectRatio: 'none' },
    element('path', { class: 'track', d: 'M0 1H100' }),
    element('path', { class: isNear ? 'bad' : 'info', d: `M0 1H${filled}` }),
    element('path', { class: 'mark', d: `M${Math.round(percent(data_limit))} 0V2` }),
  );

  const usage = `${bytes(resident_bytes)} of ${bytes(memory_limit)}${isNear ? ', near the limit' : ''}`;
  const mark = `${maxmemory ? 'maxmemory' : 'data limit'} ${bytes(data_limit)}`;
  const meter = { role: 'meter', 'aria-label': 'Resident memory', 'aria-valuenow': `${filled}`, 'aria-valuetext': `${usage}; ${mark}` };
  return element('div', meter, element('div', { class: isNear ? 'bad' : '' }, usage), bar, note(mark));
}
