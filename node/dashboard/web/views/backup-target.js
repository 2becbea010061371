// The backups in a target. They are not part of the cluster state, so they are read from the repository on demand.

import { isSelected, may, mayOperate, projectOf } from '../access.js';
import { get } from '../api.js';
import { h } from '../dom.js';
import { text } from '../form.js';
import { bytes, count, dateTime, list } from '../format.js';
import { consistency, jobList, startJob } from '../jobs.js';
import { changed, db, need } from '../store.js';
import { act, ask, button, failed, icon, say, table, to } from '../ui.js';

/** @typedef {Record<string, any>} Backup The API's `Backup`. */

const PAGE = 100;

/** As restic abbreviates it. @type {(id: string) => string} */
export const shortId = (id) => id.slice(0, 8);

/** Whether the user can restore a backup over `guest`. @type {(guest: Record<string, any> | undefined) => boolean} */
export const mayReplace = (guest) => Boolean(guest) && db.cluster.feature_level >= 5 && mayOperate(guest);

/** The VM that a backup was taken of, even if it was renamed, or else the one with its name. @type {(backup: Backup) => Record<string, any> | undefined} */
const guestOf = (backup) => db.guests.get(backup.source.vm_id) ?? [...db.guests.values()].find((guest) => guest.name === backup.vm);

/**
 * A button that restores `backup` over `guest`, after a confirmation.
 * @param {string} target The name of the target.
 * @param {Backup} backup
 * @param {Record<string, any>} guest
 * @returns {Node}
 */
export function replaceButton(target, backup, guest) {
  const id = shortId(backup.id);
  const replace = async () => {
    if (guest.delete_protection) return say('', { message: `${guest.name} is protected against deletion, so its disks cannot be replaced`, fix: 'turn that off in its settings, or restore the backup as a new VM' });
    const sure = await ask({
      title: `Restore ${guest.name} from backup ${id}?`, yes: 'Discard data and restore', danger: true,
      text: [
        backup.source.vm_id !== guest.id && 'This backup was taken of a VM with another ID.',
        `${guest.name} gets the disks and the hardware that the backup has from ${dateTime(backup.time)}, and keeps its name, addresses, policies and volume names.`,
        guest.intent === 'running' ? 'It keeps running while the backup is read. Then its power is cut, and it starts again.' : 'It stays stopped.',
        'Its current disks are retained for a day, but only if their pool has space, and for at most three restores. A disk that the backup lacks is only detached.',
      ].filter(Boolean).join(' '),
    });
    if (sure !== null) await startJob(`/v1/backup-targets/${encodeURIComponent(target)}/restore`, { backup: backup.id, name: guest.name, replace: true });
  };
  return button('Restore in place', replace, { 'aria-label': `Restore in place: ${guest.name} from backup ${id}` });
}

/**
 * @param {string[]} params The name of the target.
 * @param {URLSearchParams} query `q` is the initial filter.
 * @returns {{title: string, render: () => Node}}
 */
export default function backupTarget([name], query) {
  const path = `/v1/backup-targets/${encodeURIComponent(name)}`;
  const view = { q: query.get('q') ?? '', most: PAGE, found: null, failure: null, isReading: false };
  const jobs = jobList(5);

  /** @returns {Promise<void>} */
  async function read() {
    if (view.isReading) return;
    view.isReading = true;
    changed();
    try {
      Object.assign(view, { found: await get(`${path}/backups`), failure: null });
    } catch (failure) {
      view.failure = failure;
    }
    view.isReading = false;
    changed();
  }

  /** @type {(backup: Backup) => Promise<void>} */
  async function remove({ id, vm, time }) {
    const sure = await ask({ title: `Delete backup ${shortId(id)}?`, text: `The backup of ${vm} from ${dateTime(time)} will be lost. The next prune frees its space.`, yes: 'Delete backup', danger: true });
    if (sure === null || !(await act('POST', `${path}/forget`, { backup: id }, `Deleted backup ${shortId(id)}`))) return;
    view.found.items = view.found.items.filter((backup) => backup.id !== id);
    changed();
  }

  /** @type {(backup: Backup) => Promise<void>} */
  async function boot({ id, vm }) {
    const expect = await ask({
      title: `Boot backup ${shortId(id)} of ${vm}?`, yes: 'Start boot test', input: 'Text to expect (default: login:)',
      text: 'It is restored as a temporary VM without a network, which is deleted afterwards. It has come up when its guest agent responds or its serial console shows the expected text.',
    });
    if (expect !== null) startJob(`${path}/boot-test`, { backup: id, expect: expect || undefined });
  }

  /** @returns {Node | null} */
  function bootTests() {
    const vms = new Set(view.found.items.map((backup) => `boot-test-${backup.vm}`));
    const tests = need('jobs') ? [...db.jobs.values()].filter((job) => vms.has(job.name)) : [];
    return tests.length ? h('section', { key: 'tests', 'aria-labelledby': 'tests' }, h('h2', { id: 'tests' }, 'Boot tests of these VMs'), jobs(tests)) : null;
  }

  /** @type {(backup: Backup) => Node | null} */
  function replaceIfPossible(backup) {
    const guest = guestOf(backup);
    return mayReplace(guest) ? replaceButton(name, backup, guest) : null;
  }

  /** @type {(backup: Backup) => Node} */
  const row = (backup) => h('tr', { key: backup.id },
    h('th', { scope: 'row' }, backup.vm),
    h('td', {}, h('time', { datetime: backup.time }, dateTime(backup.time)), h('small', {}, backup.schedule ? `schedule ${backup.schedule}` : 'manual')),
    h('td', {}, consistency(backup.consistency)),
    h('td', { class: 'n' }, bytes(backup.data_bytes), h('small', {}, `of ${bytes(backup.size_bytes)}`)),
    h('td', {}, h('span', { class: 'mono', title: backup.id }, shortId(backup.id))),
    h('td', {}, h('div', { class: 'buttons' },
      mayOperate({ name: backup.vm }) && h('a', { class: 'button', href: `${to.target({ name })}/restore/${encodeURIComponent(backup.id)}?${new URLSearchParams({ vm: backup.vm, time: backup.time })}`, 'aria-label': `Restore backup ${shortId(backup.id)} of ${backup.vm}` }, 'Restore'),
      replaceIfPossible(backup),
      mayOperate({ name: backup.vm }) && button('Boot test', () => boot(backup), { 'aria-label': `Boot test of backup ${shortId(backup.id)} of ${backup.vm}` }),
      may('admin', projectOf(backup.vm)) && button('Delete', () => remove(backup), { 'aria-label': `Delete backup ${shortId(backup.id)} of ${backup.vm}` }))));

  /** @returns {Array<Node | null>} */
  function contents() {
    const { items, damaged, withheld } = view.found;
    const shown = items.filter((backup) => isSelected({ name: backup.vm }) && backup.vm.includes(view.q.trim().toLowerCase())).reverse();
    return [
      damaged.length ? h('p', { class: 'note warn' }, icon('warn'), `${count(damaged.length, 'backup is', 'backups are')} damaged and cannot be listed: ${list(damaged.map(shortId))}`) : null,
      withheld ? h('p', { class: 'note warn' }, icon('warn'), `Hidden: ${count(withheld, 'old backup', 'old backups')} that may be from another cluster. Ask an operator of the whole cluster for a restore.`) : null,
      shown.length ? table(['VM', 'Time', 'Consistency', 'Data', 'ID', ''], shown.slice(0, view.most).map(row), ['Data'])
        : h('p', { class: 'empty' }, items.length ? 'No backups match the filter.' : 'No backups yet.'),
      shown.length > view.most ? button('Show older backups', () => {
        view.most += PAGE;
        changed();
      }) : null,
    ];
  }

  read();
  return {
    title: `Backups in ${name}`,
    render: () => h('div', { class: 'page backups' },
      h('p', { class: 'up' }, h('a', { href: '#/backups' }, 'Backups')),
      h('header', { class: 'tools' }, h('h1', { tabindex: -1 }, `Backups in ${name}`),
        text(view, 'q', { type: 'search', placeholder: 'Filter by VM', 'aria-label': 'Filter backups' }), button('Refresh', read),
        h('span', { class: 'quiet', role: 'status' }, view.isReading ? 'Reading the repository…' : '')),
      view.failure ? failed(view.failure) : null,
      view.found ? [contents(), bootTests()] : null),
  };
}
