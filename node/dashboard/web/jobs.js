// Starts and lists jobs: the work on snapshots, clones, templates and backups.

import { advice, suggestedFix } from './advice.js';
import { send } from './api.js';
import { h } from './dom.js';
import { ago, bytes, span } from './format.js';
import { cancelPath, operationPath, outcome, recordOf } from './operation.js';
import { db, need, poller, until } from './store.js';
import { act, bar, button, icon, say, to } from './ui.js';

/**
 * @typedef {object} Job The API's `Job`.
 * @property {string} id
 * @property {string} name The kind, a hyphen, and the VM or target.
 * @property {string} kind
 * @property {'queued' | 'running' | 'succeeded' | 'failed'} state
 * @property {number} revision
 * @property {number} attempts
 * @property {string} since
 * @property {{id: string, name: string}} [guest]
 * @property {{id: string, name: string}} [node]
 * @property {{consistency?: string, pause_us?: number, read_bytes: number, stored_bytes: number, notes: string[]}} [result]
 * @property {{name: string, message: string, causes?: string[], fix?: string}} [failure]
 */

const PROGRESS_MS = 1000;
const NOUNS = {
  snapshot: 'Snapshot', rollback: 'Rollback', clone: 'Clone', template: 'Template', backup: 'Backup', restore: 'Restore',
  verify: 'Verification', 'boot-test': 'Boot test', prune: 'Prune', repair: 'Repair',
};
const ICONS = { queued: 'wait', running: 'move', succeeded: 'ok', failed: 'bad', canceled: 'off' };
const CONSISTENCY = { crash: 'crash-consistent', 'file-system': 'file systems frozen', stopped: 'VM was stopped', memory: 'with memory' };

/** @type {(name: string | undefined) => string} */
export const consistency = (name) => CONSISTENCY[name] ?? name ?? 'unknown';

/** @type {(job: Job) => import('./advice.js').Subject[]} */
const about = (job) => [job.guest ? { kind: 'guest', id: job.guest.id } : { kind: 'backup-target', id: subject(job) }];

/** @type {(job: Job) => boolean} */
export const isActive = (job) => !recordOf('jobs', job).ended;

/** The state of a job's record, or `queued`. @type {(job: Job) => string} */
function stateOf(job) {
  const { state, phase } = recordOf('jobs', job);
  return phase === 'queued' ? phase : state;
}

/** The name of the target, or of the VM; for a clone, template or restore, that of what it creates. @type {(job: Job) => string} */
const subject = (job) => job.name.replace(/^([^/]*\/)?(.*)$/, (_, project, local) => (project ?? '') + local.slice(job.kind.length + 1));

/** @type {(job: Job) => string} */
const title = (job) => `${NOUNS[job.kind] ?? job.kind} of ${['clone', 'template'].includes(job.kind) && job.guest?.name ? `${job.guest.name} as ` : ''}${subject(job)}`;

/**
 * Queues a job, and reports its outcome on whichever page is open by then. Throws if the request is rejected.
 * @param {string} path
 * @param {object} [body]
 * @returns {Promise<void>}
 */
export async function queue(path, body) {
  const { id, object } = await send('POST', path, body);
  if (object) say(`${title(object)} queued`);
  report(id);
}

/** @type {(id: string) => Promise<void>} */
async function report(id) {
  const failure = await outcome('jobs', id);
  // The job has its title and its notes.
  await until(() => need('jobs') && Boolean(db.jobs.get(id)?.result ?? db.jobs.get(id)?.failure));
  const job = db.jobs.get(id);
  if (!failure) say([`${title(job)} succeeded`, ...job.result.notes].join('; '), null, about(job));
  else if (failure.name !== 'Cancelled') say('', { ...failure, subjects: about(job), message: `${title(job)} failed: ${failure.message}` });
}

/**
 * As `queue`, for a button outside a form: a rejection is shown instead of thrown.
 * @type {(path: string, body?: object) => Promise<void>}
 */
export const startJob = (path, body) => queue(path, body).catch((failure) => say('', failure));

/** @type {(job: Job) => string} */
function summary({ kind, result }) {
  return [
    kind !== 'rollback' && result.consistency && consistency(result.consistency),
    result.pause_us && `paused for ${span(result.pause_us / 1000)}`,
    result.read_bytes && `${bytes(result.read_bytes)} read`,
    kind !== 'verify' && kind !== 'repair' && kind !== 'boot-test' && `${bytes(result.stored_bytes)} ${kind === 'prune' ? 'freed' : 'written'}`,
  ].filter(Boolean).join(', ');
}

/**
 * Returns a function that renders jobs: unfinished ones first, then the latest, `most` in all.
 * @param {number} most
 * @returns {(jobs: Job[]) => Node[]}
 */
export function jobList(most) {
  // Progress creates no revision, so the stream does not report it.
  const pollers = new Map();

  /** @type {(job: Job) => Array<Node | null>} */
  function progress(job) {
    if (!pollers.has(job.id)) pollers.set(job.id, poller(operationPath('jobs', job.id), PROGRESS_MS));
    const { step, done_bytes: done, total_bytes: total } = pollers.get(job.id)().value?.progress ?? {};
    const amount = total ? `${bytes(done)} of ${bytes(total)}` : done && bytes(done);
    const parts = [job.node ? `Running on ${job.node.name}` : 'Running', job.attempts > 1 && `attempt ${job.attempts}`, step, amount];
    return [h('small', {}, parts.filter(Boolean).join(', ')), total ? bar(done / total, amount) : null];
  }

  /** @type {(job: Job) => Node | Array<Node | Node[] | null>} */
  function status(job) {
    const { ended, failure, waits_for: reasons = [] } = recordOf('jobs', job);
    const state = stateOf(job), when = ago(db.now() - Date.parse(ended ?? job.since));
    if (!ended) return [state === 'queued' ? h('small', {}, `Queued ${when}`) : progress(job), reasons.map((reason) => h('p', {}, advice(`Waiting: ${reason}`, about(job))))];
    // The record may be read before the job's result.
    if (!failure) return [h('small', {}, [`Succeeded ${when}`, job.result && summary(job)].filter(Boolean).join(': ')), (job.result?.notes ?? []).map((note) => h('p', {}, advice(note, about(job))))];
    if (state === 'canceled') return h('small', {}, `Canceled ${when}`);
    const { message, causes = [] } = failure;
    return [h('small', {}, `Failed ${when}`), h('p', { class: 'bad' }, advice([message, ...causes].join(': '), about(job))), suggestedFix(failure, about(job))];
  }

  /** @type {(job: Job) => Node} */
  function row(job) {
    const isCopy = job.kind === 'clone' || (job.kind === 'restore' && !job.guest);
    const guest = isCopy ? job.result && [...db.guests.values()].find((one) => one.name === subject(job)) : db.guests.get(job.guest?.id);
    const cancel = () => act('POST', cancelPath('jobs', job.id), null, `${title(job)} canceled`);
    return h('li', { key: job.id },
      icon(ICONS[stateOf(job)]),
      h('div', {}, guest ? h('a', { href: isCopy ? to.guest(guest) : to.snapshots(guest) }, title(job)) : title(job), status(job)),
      recordOf('jobs', job).cancelable ? button('Cancel', cancel, { 'aria-label': `Cancel: ${title(job)}` }) : null);
  }

  return (jobs) => {
    for (const id of pollers.keys()) if (!db.jobs.has(id) || stateOf(db.jobs.get(id)) !== 'running') pollers.delete(id);
    const rank = (job) => ({ running: 0, queued: 1 })[stateOf(job)] ?? 2;
    const sorted = jobs.toSorted((a, b) => rank(a) - rank(b) || b.revision - a.revision);
    const hidden = sorted.slice(most).filter(isActive).length;
    return [
      sorted.length ? h('ul', { class: 'rows jobs' }, sorted.slice(0, most).map(row)) : h('p', { class: 'empty' }, 'No recent jobs.'),
      hidden ? h('p', { class: 'more' }, `${hidden} more queued or running`) : null,
    ];
  };
}
