// The backups in a target. They are not part of the cluster state, so they are read from the repository on demand.

import { isSelected, may, mayOperate, projectOf } from '../access.js';
import { get } from '../api.js';
import { h } from '../dom.js';
import { text } from '../form.js';
import { bytes, count, dateTime, list } from '../format.js';
import { consistency, jobList, startJob } from '../jobs.js';
import { changed, db, need } from '../store.js';
import { act, ask, button, failed, icon, table, to } from '../ui.js';

/** @typedef {Record<string, any>} Backup The API's `Backup`. */

const PAGE = 100;

/** As restic abbreviates it. @type {(id: string) => string} */
export const shortId = (id) => id.slice(0, 8);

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

  /** @type {(backup: Backup) => Node} */
  const row = (backup) => h('tr', { key: backup.id },
    h('th', { scope: 'row' }, backup.vm),
    h('td', {}, h('time', { datetime: backup.time }, dateTime(backup.time)), h('small', {}, backup.schedule ? `schedule ${backup.schedule}` : 'manual')),
    h('td', {}, consistency(backup.consistency)),
    h('td', { class: 'n' }, bytes(backup.data_bytes), h('small', {}, `of ${bytes(backup.size_bytes)}`)),
    h('td', {}, h('span', { class: 'mono', title: backup.id }, shortId(backup.id))),
    h('td', {}, h('div', { class: 'buttons' },
      mayOperate({ name: backup.vm }) && h('a', { class: 'button', href: `${to.target({ name })}/restore/${encodeURIComponent(backup.id)}?${new URLSearchParams({ vm: backup.vm, time: backup.time })}`, 'aria-label': `Restore backup ${shortId(backup.id)} of ${backup.vm}` }, 'Restore'),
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
