// Restores a backup as a new VM.

import { projectOf } from '../access.js';
import { h } from '../dom.js';
import { choice, entry, form } from '../form.js';
import { dateTime } from '../format.js';
import { queue } from '../jobs.js';
import { projectNameEntry, storedName } from '../projects.js';
import { db, need } from '../store.js';
import { byName, to } from '../ui.js';
import { shortId } from './backup-target.js';

/** @type {(name: string) => boolean} */
const isTaken = (name) => [...db.guests.values()].some((guest) => guest.name === name);

/** @type {(map: Map<string, {name: string}>, original: string) => string[][]} */
const options = (map, original) => [['', original], ...byName(map).map(({ name }) => [name, name])];

/**
 * @param {string[]} params The name of the target, and the ID of the backup.
 * @param {URLSearchParams} query The backup's `vm` and `time`, which saves reading the repository again.
 * @returns {{title: string, render: () => Node}}
 */
export default function restore([target, backup], query) {
  const vm = query.get('vm') ?? '', time = query.get('time');
  const values = { project: projectOf(vm) }, view = {};
  const submit = async (tell) => {
    tell('Reading the backup…');
    const { pool, network, isolated } = values;
    await queue(`/v1/backup-targets/${encodeURIComponent(target)}/restore`, {
      backup, name: storedName(values), pool: pool || undefined, network: (!isolated && network) || undefined, isolated: Boolean(isolated),
    });
    location.hash = '#/backups';
  };
  return {
    title: 'Restore a backup',
    render() {
      if (!need('pools', 'networks')) return h('p', { class: 'empty' }, 'Loading…');
      values.name ??= isTaken(vm) ? `${vm}-restored` : vm;
      return h('div', { class: 'page' },
        h('p', { class: 'up' }, h('a', { href: to.target({ name: target }) }, `Backups in ${target}`)),
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, 'Restore a backup'),
          h('p', {}, `Creates a stopped VM from backup ${shortId(backup)}`, vm && ` of ${vm}`, Date.parse(time) ? `, taken on ${dateTime(time)}` : null, '. Existing VMs are not changed.'))),
        form(view, 'Restore VM', submit,
          projectNameEntry(values, isTaken(values.name) ? 'A VM with this name exists. To replace its disks, choose "Restore in place" in the list of backups' : 'With another name than the original, the VM gets new MAC addresses'),
          entry('Pool', choice(values, 'pool', options(db.pools, 'As in the backup'))),
          entry('Mode', choice(values, 'isolated', [['', 'Complete'], ['yes', 'Isolated: no network, labels or failover']]), 'Use an isolated VM to test a backup'),
          values.isolated ? null : entry('Network', choice(values, 'network', options(db.networks, 'As in the backup')))));
    },
  };
}
