// Keeps the page up to date, asks for the token, and runs actions after a confirmation.

import { Refusal, forgetToken, rememberToken, request } from './api.js';
import { charts, point } from './charts.js';
import { TENANT_ACTIONS, createTenant, restoreTenant } from './dialogs.js';
import { byId, element, time, update } from './dom.js';
import { show, survives } from './views.js';

/** @typedef {import('./api.js').Overview} Overview */
/** @typedef {import('./api.js').Action} Action */

/** Members take a sample this often. */
const REFRESH_MS = 2000;
/** A page whose data takes long to collect pauses for this many times as long, so that it cannot keep a member busy. */
const SLOW_FACTOR = 4;
const MAX_PAUSE_MS = 10_000;
const TIMEOUT_MS = 4000;

const dialog = /** @type {HTMLDialogElement} */ (byId('confirmation'));
const token = /** @type {HTMLInputElement} */ (byId('token'));
/** @type {?Overview} */
let latest = null;
/** Counts the calls of `refresh`. Only the latest one shows its response, and plans the next. */
let refreshes = 0;
let timer = 0;

/** @returns {?string} the tenant whose page is open */
function openTenant() {
  return /^#tenant\/([\w-]+)$/.exec(location.hash)?.[1] ?? null;
}

/** @returns {Promise<void>} */
async function refresh() {
  if (!byId('login').hidden) return;
  clearTimeout(timer);
  const [turn, name, began] = [++refreshes, openTenant(), performance.now()];
  try {
    if (!latest || !document.hidden) {
      const path = name === null ? 'v1/overview' : `v1/overview?tenant=${name}`;
      const overview = await (await request('GET', path, { signal: AbortSignal.timeout(TIMEOUT_MS) })).json();
      if (turn !== refreshes) return;
      latest = /** @type {Overview} */ (overview);
      show(latest, name);
      document.title = name === null ? 'Quorate' : `${name} · Quorate`;
      Object.assign(byId('group'), { hidden: false, className: '' });
      byId('offline').hidden = true;
    }
  } catch (error) {
    if (turn !== refreshes) return;
    // More requests would count as guesses, and delay the right token.
    if (error instanceof Refusal && error.status === 401) return askForToken();
    const what = error instanceof Refusal ? `This member reports: ${error.message}.` : 'This member does not answer.';
    const age = latest ? ` The page shows the cluster as of ${time(latest.now_ms)}.` : '';
    const textContent = `${what}${age} The admin port of every other member has the same dashboard.`;
    if (byId('offline').textContent !== textContent) byId('offline').textContent = textContent;
    byId('offline').hidden = false;
    byId('group').className = 'stale';
  }
  timer = setTimeout(refresh, Math.min(MAX_PAUSE_MS, Math.max(REFRESH_MS, SLOW_FACTOR * (performance.now() - began))));
}

function askForToken() {
  byId('refusal').textContent = forgetToken() ? 'The token is wrong.' : '';
  byId('group').hidden = byId('offline').hidden = true;
  byId('login').hidden = false;
  token.focus();
}

/** @param {string} method @param {string} path @param {string} done @param {object} [body] @returns {Action['run']} */
function change(method, path, done, body) {
  return async () => {
    const { warning } = await (await request(method, path, { body })).json();
    return warning ? `${done} Warning: ${warning}.` : done;
  };
}

/** @returns {Promise<string>} */
async function download() {
  const href = URL.createObjectURL(await (await request('GET', 'v1/backup')).blob());
  const name = `quorate-${new Date().toISOString().replace(/[-:]|\.\d+/g, '')}.backup`;
  /** @type {HTMLElement} */ (element('a', { href, download: name })).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
  return `Downloaded. Check it with: quorate backup verify ${name}`;
}

/** @type {Record<string, (id: number, overview: Overview) => Action>} */
const ACTIONS = {
  transfer: (id) => ({
    question: `Make member ${id} the leader?`,
    consequence: 'Writes wait for a moment, and none is lost. A member with a higher priority takes the leadership back.',
    verb: 'Transfer leadership',
    run: change('POST', 'v1/leader', `Member ${id} is the leader.`, { to: id }),
  }),
  promote: (id, { group }) => {
    const voters = group.members.filter(({ voter }) => voter).length + 1;
    return {
      question: `Promote member ${id}?`,
      consequence: `Once it has caught up, it votes. Writes then need ${Math.floor(voters / 2) + 1} of ${voters} voters.`,
      verb: 'Promote',
      run: change('POST', `v1/members/${id}/promote`, `Member ${id} votes as soon as it has caught up.`),
    };
  },
  drain: (id) => ({
    question: `Drain member ${id}?`,
    consequence: 'Its replicas of tenants move to the other members. It goes on serving its clients.',
    verb: 'Drain',
    run: change('POST', `v1/members/${id}/drain`, 'The drain has begun. The lists of members and tenants show its progress.'),
  }),
  refill: (id) => ({
    question: `End the drain of member ${id}?`,
    consequence: 'It gets its share of the replicas again.',
    verb: 'End drain',
    run: change('DELETE', `v1/members/${id}/drain`, 'The drain has ended.'),
  }),
  remove: (id, { group }) => {
    const left = group.members.filter((member) => member.voter && member.id !== id);
    const isSafe = left.length > 0 && left.every((one) => survives(left, (voter) => voter === one));
    return {
      question: `Remove member ${id}?`,
      consequence:
        'It leaves the cluster for good, and can come back only as a new member with an empty data directory. ' +
        `Voters left: ${left.length}. The cluster then ${isSafe ? 'survives the loss of one' : 'stops if one of them fails'}.`,
      verb: 'Remove',
      run: change('DELETE', `v1/members/${id}`, `Member ${id} was removed. Stop its process.`),
    };
  },
  backup: (id, { reports }) => {
    const dir = reports.find(({ status }) => status.id === id)?.activity?.backups?.dir;
    return {
      question: 'Take a backup?',
      consequence: dir
        ? `Member ${id} writes a backup to ${dir} and verifies it. It then deletes its oldest backups beyond backup-keep.`
        : `Member ${id} has no backup-dir, so this browser downloads the backup, which contains all data and users. ` +
          'For gigabytes, run "quorate backup FILE" instead.',
      verb: dir ? 'Write backup' : 'Download backup',
      run: dir ? change('POST', 'v1/backup', 'The backup has started. The list of backups shows its result.') : download,
    };
  },
};

/** @param {Action} action */
function confirm({ question, consequence, verb, fields = [], run }) {
  const [outcome, yes, no] = ['outcome', 'confirm', 'cancel'].map(byId);
  byId('question').textContent = question;
  byId('consequence').textContent = consequence;
  byId('fields').replaceChildren(...fields);
  Object.assign(outcome, { textContent: '', className: '' });
  Object.assign(yes, { textContent: verb, hidden: false });
  no.textContent = 'Cancel';
  yes.onclick = async () => {
    const asked = yes.onclick;
    [yes.hidden, no.textContent, outcome.textContent] = [true, 'Close', 'Working…'];
    no.focus();
    const lost = 'The connection failed, so the outcome is unknown. Look at the cluster before you try again.';
    const result = await run().then(
      (textContent) => ({ textContent, className: 'good' }),
      (error) => ({ textContent: error instanceof Refusal ? error.message : lost, className: 'bad' }),
    );
    refresh();
    // The dialog may ask another question by now.
    if (yes.onclick !== asked) return;
    Object.assign(outcome, result);
    yes.hidden = result.className === 'good' || fields.length === 0;
  };
  dialog.showModal();
  byId('fields').querySelector('input')?.focus();
}

byId('cancel').onclick = () => dialog.close();
byId('backup').onclick = () => latest && confirm(ACTIONS.backup(latest.id, latest));
byId('members').onclick = ({ target }) => {
  const { action, id } = /** @type {HTMLElement} */ (target).dataset;
  if (action && latest) confirm(ACTIONS[action](Number(id), latest));
};
byId('create').onclick = () => confirm(createTenant());
byId('restore').onclick = () => confirm(restoreTenant());
byId('tenants').onclick = byId('heading').onclick = ({ target }) => {
  const { action, name = openTenant() } = /** @type {HTMLElement} */ (target).dataset;
  const tenant = latest?.tenants?.find((one) => one.name === name);
  if (action && tenant) confirm(TENANT_ACTIONS[action](tenant));
};
byId('span').oninput = () => latest && show(latest, openTenant());
byId('charts').onpointermove = byId('charts').onpointerleave = (event) => {
  point(event);
  if (latest) update(byId('charts'), charts(latest, openTenant() !== null));
};
byId('search').oninput = () => latest && show(latest, null);
byId('more').onclick = () => {
  byId('more').setAttribute('value', 'all');
  if (latest) show(latest, null);
};
window.onhashchange = () => {
  // Until the response arrives, the page still shows the previous subject.
  byId('group').className = 'stale';
  window.scrollTo(0, 0);
  refresh();
};
byId('login').onsubmit = (event) => {
  event.preventDefault();
  rememberToken(token.value.trim());
  token.value = '';
  byId('login').hidden = true;
  refresh();
};
refresh();
