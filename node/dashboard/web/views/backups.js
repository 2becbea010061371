// Backup targets, schedules, the VMs whose last backup failed, and recent jobs.

import { isSelected, may } from '../access.js';
import { advice } from '../advice.js';
import { h } from '../dom.js';
import { count, dateTime, span } from '../format.js';
import { jobList, startJob } from '../jobs.js';
import { lastBackup } from '../snapshots.js';
import { db, need } from '../store.js';
import { act, ask, button, byName, icon, labelTags, link, sentence, to } from '../ui.js';

/** @typedef {Record<string, any>} Target The API's `BackupTarget`. */
/** @typedef {Record<string, any>} Schedule The API's `BackupSchedule`. */

const MAX_FAILURES = 20;

/** @type {(target: Target) => Promise<void>} */
async function removeTarget(target) {
  const sure = await ask({ title: `Delete target ${target.name}?`, text: 'The repository and its backups are kept, but the cluster forgets its password, which you need to add it again. A target that a schedule or a job uses is not deleted.', yes: 'Delete target', danger: true });
  if (sure !== null) act('DELETE', `/v1/backup-targets/${target.id}`, null, `Deleted target ${target.name}`);
}

/** @type {(target: Target) => Promise<void>} */
async function acceptLoss(target) {
  const text = 'This repairs the target, and lets prunes delete the data of the backups that remain missing. If you can copy their files back, do that instead.';
  const sure = await ask({ title: `Give up the missing backups in ${target.name}?`, text, yes: 'Give up backups', danger: true });
  if (sure !== null) startJob(`/v1/backup-targets/${target.id}/repair`, { accept_loss: true });
}

/** @type {(target: Target) => boolean} */
const hasLost = (target) => (db.cluster.problems ?? []).some(({ kind, affected }) => kind === 'backup-lost' && affected.some(({ object }) => object.id === target.id));

/** @type {(schedule: Schedule) => Promise<void>} */
async function removeSchedule(schedule) {
  const sure = await ask({ title: `Delete schedule ${schedule.name}?`, text: 'It will make no more backups. Its existing backups are kept until you delete them: no other schedule does that.', yes: 'Delete schedule', danger: true });
  if (sure !== null) act('DELETE', `/v1/backup-schedules/${schedule.id}`, null, `Deleted schedule ${schedule.name}`);
}

/** @type {(target: Target) => Node} */
function targetRow(target) {
  const path = `/v1/backup-targets/${target.id}`;
  return h('li', { key: target.id },
    h('div', {}, h('b', {}, target.name), h('small', {}, [target.location, target.endpoint, target.region].filter(Boolean).join(', ')),
      hasLost(target) ? h('p', { class: 'warn' }, 'Backups are missing, so prunes free no space.') : null),
    h('span', { class: 'buttons' },
      h('a', { class: 'button', href: to.target(target), 'aria-label': `List backups in ${target.name}` }, 'List backups'),
      may('operator') && button('Verify', () => startJob(`${path}/verify`, {}), { 'aria-label': `Verify ${target.name}`, title: 'Read all backups and check their data' }),
      may('operator') && button('Prune', () => startJob(`${path}/prune`), { 'aria-label': `Prune ${target.name}`, title: 'Free the space of deleted backups' }),
      may('admin') && button('Repair', () => startJob(`${path}/repair`, {}), { 'aria-label': `Repair ${target.name}`, title: 'Verify, and rebuild missing or damaged files' }),
      may('admin') && hasLost(target) && button('Accept loss', () => acceptLoss(target), { 'aria-label': `Accept loss in ${target.name}` }),
      may('admin') && button('Delete', () => removeTarget(target), { 'aria-label': `Delete target ${target.name}` })));
}

/** @type {(schedule: Schedule) => Node} */
function scheduleRow(schedule) {
  const { guests, days, at, next_run: next } = schedule;
  const keep = Object.entries(schedule.keep).filter(([, n]) => n).map(([rule, n]) => (rule === 'last' ? `the last ${n}` : `${n} ${rule}`));
  const wait = Date.parse(next) - db.now();
  return h('li', { key: schedule.id },
    h('div', {}, h('b', {}, schedule.name),
      h('p', {}, Object.keys(guests).length ? ['VMs with ', labelTags(guests)] : 'All VMs ',
        h('span', { class: schedule.selected ? '' : 'warn' }, `(${count(schedule.selected, 'VM')})`), ' to ', link('target', schedule.target)),
      h('small', {}, `${days.length ? `On ${days.join(', ')}` : 'Daily'} at ${at.join(', ')} (${schedule.time_zone}); keeps ${keep.join(', ') || 'all backups'}`),
      next ? h('small', {}, `Next run: ${dateTime(next)}, ${wait > 0 ? `in ${span(Math.ceil(wait / 60_000) * 60_000)}` : 'due now'}`) : null),
    may('admin') && h('span', { class: 'buttons' },
      h('a', { class: 'button', href: `#/backup-schedules/${schedule.id}`, 'aria-label': `Edit schedule ${schedule.name}` }, 'Edit'),
      button('Delete', () => removeSchedule(schedule), { 'aria-label': `Delete schedule ${schedule.name}` })));
}

/** @returns {Node | null} */
function failures() {
  const failing = byName(new Map([...db.guests].filter(([, guest]) => guest.backup?.last_error)));
  if (!failing.length) return null;
  return h('section', { key: 'failures', 'aria-labelledby': 'failures' }, h('h2', { id: 'failures' }, 'Failed backups'),
    h('ul', { class: 'rows' }, failing.slice(0, MAX_FAILURES).map((guest) => h('li', { key: guest.id }, icon('warn'),
      h('div', {}, link('snapshots', guest), h('p', {}, advice(sentence(guest.backup.last_error), [{ kind: 'guest', id: guest.id }])), h('small', {}, 'Last good backup: ', lastBackup(guest)))))),
    failing.length > MAX_FAILURES ? h('p', { class: 'more' }, `${failing.length - MAX_FAILURES} more`) : null);
}

/** No client may obtain the CA key, and a recovery needs a stopped daemon. @returns {Node} */
const clusterItself = () => h('section', { key: 'cluster', 'aria-labelledby': 'cluster' }, h('h2', { id: 'cluster' }, 'The cluster itself'),
  h('p', { class: 'empty' }, 'Its backup contains the CA key, so only root on a voter can take it: run ', h('code', {}, 'godwit cluster backup'), ' there. After a disaster, use ',
    h('code', {}, 'godwit cluster recover'), ' or ', h('code', {}, 'godwit cluster restore'), ' while the daemon is stopped.'));

/** @returns {{title: string, render: () => Node}} */
export default function backups() {
  const jobs = jobList(20);
  return {
    title: 'Backups',
    render() {
      const isLoaded = need('backup-targets', 'backup-schedules', 'jobs');
      const targets = isLoaded ? byName(db['backup-targets']) : [];
      return h('div', { class: 'page backups' },
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, 'Backups'), h('p', {}, 'A target is an encrypted restic repository in a directory or an S3 bucket.')),
          isLoaded && may('admin') ? h('div', { class: 'buttons' },
            targets.length ? h('a', { class: 'button', href: '#/new/backup-schedule' }, 'New schedule') : null,
            h('a', { class: 'button primary', href: '#/new/backup-target' }, 'New target')) : null),
        !isLoaded ? h('p', { class: 'empty' }, 'Loading…') : h('div', { class: 'columns even' },
          h('div', {}, failures(),
            h('section', { key: 'targets', 'aria-labelledby': 'targets' }, h('h2', { id: 'targets' }, 'Targets'),
              targets.length ? h('ul', { class: 'rows actions' }, targets.map(targetRow)) : h('p', { class: 'empty' }, 'No targets yet.')),
            may('viewer') && h('section', { key: 'schedules', 'aria-labelledby': 'schedules' }, h('h2', { id: 'schedules' }, 'Schedules'),
              db['backup-schedules'].size ? h('ul', { class: 'rows actions' }, byName(db['backup-schedules']).map(scheduleRow)) : h('p', { class: 'empty' }, 'No schedules yet.')),
            may('admin') && clusterItself()),
          h('section', { class: 'aside', 'aria-labelledby': 'jobs' }, h('h2', { id: 'jobs' }, 'Recent jobs'), jobs([...db.jobs.values()].filter(isSelected)))));
    },
  };
}
