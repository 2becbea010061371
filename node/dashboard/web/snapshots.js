// The parts of a VM's page about its snapshots, clones, templates, backups, jobs and guest agent.

import { may, mayOperate } from './access.js';
import { get } from './api.js';
import { advice } from './advice.js';
import { h } from './dom.js';
import { choice, entry, form, nameEntry, text } from './form.js';
import { ago, bytes, dateTime } from './format.js';
import { consistency, isActive, jobList, queue, startJob } from './jobs.js';
import { nameBeside } from './projects.js';
import { changed, db, need, poller } from './store.js';
import { act, ask, button, byName, fact, failed, icon, say, table, to } from './ui.js';
import { mayReplace, replaceButton, shortId } from './views/backup-target.js';

/** @typedef {Record<string, any>} Guest The API's `Guest`. */
/** @typedef {Record<string, any>} Snapshot The API's `Snapshot`. */

const AGENT_MS = 10_000;
const LATEST_BACKUPS = 10;

/** The name without the VM's. @type {(snapshot: Snapshot) => string} */
const shortName = (snapshot) => snapshot.name.slice(snapshot.name.indexOf('.') + 1);

/** @type {(time: string) => Node} */
const age = (time) => h('time', { datetime: time, title: dateTime(time) }, ago(db.now() - Date.parse(time)));

/**
 * Asks for a name, and clones the VM or one of its snapshots.
 * @param {Guest} guest
 * @param {Snapshot} [snapshot]
 * @returns {Promise<void>}
 */
export async function clone(guest, snapshot) {
  const name = await ask({
    title: snapshot ? `Clone snapshot ${shortName(snapshot)} of ${guest.name}` : `Clone ${guest.name}`,
    text: 'The new VM is stopped. It has its own disks and MAC addresses, and publishes no ports.', yes: 'Clone VM', input: 'Name of the new VM',
  });
  if (name === null) return;
  try {
    await queue(`/v1/guests/${guest.id}/clone`, { name: nameBeside(guest, name.trim()), snapshot: snapshot && shortName(snapshot) });
  } catch (failure) {
    say('', failure);
  }
}

/** @type {(guest: Guest, snapshot: Snapshot) => Promise<void>} */
async function rollBack(guest, snapshot) {
  const isRunning = guest.intent === 'running';
  const then = snapshot.consistency === 'memory' ? `The VM ${isRunning ? 'is forced off and ' : ''}resumes from the snapshot's memory.`
    : isRunning ? 'The VM is forced off and started again.' : 'The VM stays stopped.';
  const sure = await ask({
    title: `Roll ${guest.name} back to ${shortName(snapshot)}?`, yes: 'Discard data and roll back', danger: true,
    text: `All data that the VM has written since ${dateTime(snapshot.created)} will be discarded. ${then} Its current disks are retained for a day, or less if their pool is low on space.`,
  });
  if (sure !== null) startJob(`/v1/snapshots/${snapshot.id}/rollback`, { discard_changes: true });
}

/** @type {(snapshot: Snapshot) => Promise<void>} */
async function remove(snapshot) {
  const name = shortName(snapshot);
  const sure = await ask({ title: `Delete snapshot ${name}?`, text: 'You can no longer roll back to it. The VM and its clones are not affected.', yes: 'Delete snapshot', danger: true });
  if (sure !== null) act('DELETE', `/v1/snapshots/${snapshot.id}`, null, `Deleted snapshot ${name}`);
}

/** @type {(guest: Guest, snapshot: Snapshot) => Node} */
function row(guest, snapshot) {
  const name = shortName(snapshot), disabled = !snapshot.nodes.length;
  return h('tr', { key: snapshot.id },
    h('th', { scope: 'row' }, name), h('td', {}, snapshot.description), h('td', {}, age(snapshot.created)),
    h('td', {}, consistency(snapshot.consistency),
      snapshot.damaged ? h('small', { class: 'bad' }, 'Damaged: a scrub found data that it could not repair') : null,
      disabled ? h('small', { class: 'bad' }, 'Unavailable: no node that is up can read it') : snapshot.degraded ? h('small', { class: 'warn' }, 'Degraded: too few replicas') : null),
    h('td', { class: 'n' }, bytes(snapshot.stored_bytes)),
    h('td', {}, mayOperate(guest) && h('div', { class: 'buttons' },
      button('Roll back', () => rollBack(guest, snapshot), { disabled, 'aria-label': `Roll back to ${name}` }),
      button('Clone', () => clone(guest, snapshot), { disabled, 'aria-label': `Clone snapshot ${name}` }),
      button('Delete', () => remove(snapshot), { 'aria-label': `Delete snapshot ${name}` }))));
}

/** @type {(guest: Guest) => Node | string} */
export const lastBackup = ({ backup }) => (backup?.last_success ? age(backup.last_success) : 'None');

/** @type {(guest: Guest) => Node | null} */
export const backupError = ({ backup }) =>
  (backup?.last_error ? h('p', { key: 'backup', class: 'note warn' }, icon('warn'), h('span', {}, advice(`The last backup failed: ${backup.last_error}`))) : null);

/** The channel is a device, so on a running VM a change would only be pending. @type {(guest: Guest) => Node | null} */
function agentSwitch(guest) {
  if (!mayOperate(guest)) return null;
  if (guest.node) return h('small', {}, 'can be changed while the VM is stopped');
  const enabled = !guest.guest_agent, verb = enabled ? 'Enable' : 'Disable';
  const set = () => act('PUT', `/v1/guests/${guest.id}/agent`, { enabled }, `${verb}d the guest agent of ${guest.name}`);
  return h('div', {}, button(verb, set, { 'aria-label': `${verb} the guest agent` }));
}

/**
 * Returns a function that renders what the guest agent reports, as an entry of the VM's details.
 * @param {() => string} path The VM's path in the API.
 * @returns {(guest: Guest) => Node | null}
 */
export function agentReport(path) {
  const read = poller(() => `${path()}/agent`, AGENT_MS);
  return (guest) => {
    if (guest.state !== 'running' || !guest.guest_agent) return fact('Guest agent', guest.guest_agent ? 'Enabled' : 'Disabled', agentSwitch(guest));
    const { value, failure } = read();
    if (failure) return fact('Guest agent', 'Unknown', h('small', {}, failure.message));
    if (!value?.responding) return fact('Guest agent', value ? 'Not responding' : 'Loading…');
    return fact('Guest agent', 'Responding', value.interfaces.flatMap(({ name, addresses }) =>
      addresses.map((address) => h('div', {}, h('span', { class: 'mono' }, address), h('small', {}, name)))));
  };
}

/**
 * Returns a function that renders a VM's latest backups in all targets. They are read on request, because a large repository takes minutes.
 * @returns {(guest: Guest) => Node | null}
 */
function backupList() {
  const view = { found: null, failures: [], isReading: false };

  /** @returns {Promise<void>} */
  async function read() {
    if (view.isReading) return;
    view.isReading = true;
    changed();
    const failures = [];
    const lists = await Promise.all(byName(db['backup-targets']).map(({ id, name }) => get(`/v1/backup-targets/${id}/backups`).then(
      ({ items }) => items.map((backup) => ({ backup, target: name })),
      (failure) => {
        failures.push({ ...failure, message: `Cannot read target ${name}: ${failure.message}` });
        return [];
      })));
    Object.assign(view, { found: lists.flat().sort((a, b) => Date.parse(b.backup.time) - Date.parse(a.backup.time)), failures, isReading: false });
    changed();
  }

  return (guest) => {
    if (!db['backup-targets'].size) return null;
    const own = view.found?.filter(({ backup }) => backup.source.vm_id === guest.id || backup.vm === guest.name);
    const rows = own?.slice(0, LATEST_BACKUPS).map(({ backup, target }) => h('tr', { key: `${target}/${backup.id}` },
      h('th', { scope: 'row' }, h('time', { datetime: backup.time }, dateTime(backup.time)), h('div', {}, h('small', {}, `${shortId(backup.id)} in ${target}`))),
      h('td', {}, consistency(backup.consistency)),
      h('td', {}, mayReplace(guest) && h('div', { class: 'buttons' }, replaceButton(target, backup, guest)))));
    return h('section', { key: 'latest', 'aria-labelledby': 'latest' }, h('h2', { id: 'latest' }, 'Latest backups'),
      view.failures.map((failure) => failed(failure)),
      rows && (rows.length ? table(['Time', 'Consistency', ''], rows, []) : h('p', { class: 'empty' }, 'No backups of this VM were found.')),
      h('div', { key: 'read', class: 'buttons' }, button(own ? 'Refresh backups' : 'Show backups', read),
        h('span', { class: 'hint', role: 'status' }, view.isReading ? 'Reading the targets…' : '')));
  };
}

/**
 * Creates the renderers of the tab "Snapshots and backups", and of the unfinished jobs for the first tab.
 * @returns {{tab: (guest: Guest) => Node, activeJobs: (guest: Guest) => Node | null}}
 */
export function snapshotViews() {
  const values = { memory: '' }, taking = {}, backingUp = {}, templating = {};
  const list = jobList(8), backups = backupList();
  const jobsOf = (guest) => (need('jobs') ? [...db.jobs.values()].filter((job) => job.guest?.id === guest.id) : []);
  const jobSection = (jobs) => h('section', { key: 'jobs', 'aria-labelledby': 'jobs' }, h('h2', { id: 'jobs' }, 'Jobs'), list(jobs));

  /** @type {(guest: Guest) => Node} */
  function takeForm(guest) {
    if (!guest.disks.length) return h('p', { class: 'empty' }, 'A VM without disks cannot have snapshots.');
    const isRunning = guest.state === 'running' || guest.state === 'paused';
    const take = async () => {
      await queue(`/v1/guests/${guest.id}/snapshots`, { name: values.name, memory: isRunning && Boolean(values.memory), description: values.description || undefined });
      values.name = values.description = '';
      // A redraw leaves the value of a focused field alone.
      document.querySelector('input[name=name]:focus, input[name=description]:focus')?.form.reset();
    };
    return form(taking, 'Take snapshot', take, nameEntry(values),
      db.cluster.feature_level >= 5 ? entry('Description', text(values, 'description', { maxlength: 1024, spellcheck: 'true' }), 'Optional') : null,
      isRunning ? entry('Contents', choice(values, 'memory', [['', 'Disks'], ['yes', 'Disks and memory']])) : null);
  }

  /** @type {(guest: Guest) => Node} */
  function backupForm(guest) {
    const targets = byName(db['backup-targets']);
    if (!targets.length && !may('admin')) return h('p', { class: 'empty' }, 'The cluster has no backup target. Its administrators can create one.');
    if (!targets.length) return h('p', { class: 'empty' }, 'To back up this VM, ', h('a', { href: '#/new/backup-target' }, 'create a backup target'), '.');
    if (!db['backup-targets'].has(values.target)) values.target = targets[0].id;
    return form(backingUp, 'Back up now', () => queue(`/v1/guests/${guest.id}/backups`, { target: values.target }),
      entry('Target', choice(values, 'target', targets.map(({ id, name }) => [id, name]))),
      h('a', { href: `${to.target(db['backup-targets'].get(values.target))}?q=${encodeURIComponent(guest.name)}` }, 'List its backups in this target'));
  }

  /** @type {(guest: Guest) => Node} */
  function templateForm(guest) {
    if (!guest.disks.some((disk) => disk.id === values.disk)) values.disk = (guest.disks.find((disk) => !disk.read_only) ?? guest.disks[0]).id;
    return form(templating, 'Create template', () => queue(`/v1/guests/${guest.id}/template`, { name: nameBeside(guest, values.image), disk: values.disk }),
      entry('Image name', text(values, 'image', { required: true, maxlength: 63 }), 'New VMs get everything that is on the disk, including keys and passwords'),
      guest.disks.length > 1 ? entry('Disk', choice(values, 'disk', guest.disks.map(({ id, volume }) => [id, `${id} (${volume.name})`]))) : null);
  }

  return {
    activeJobs(guest) {
      const active = jobsOf(guest).filter(isActive);
      return active.length ? jobSection(active) : null;
    },
    tab(guest) {
      if (!need('snapshots', 'jobs', 'backup-targets')) return h('p', { class: 'empty' }, 'Loading…');
      const snapshots = [...db.snapshots.values()].filter((one) => one.guest.id === guest.id).sort((a, b) => Date.parse(b.created) - Date.parse(a.created));
      return h('div', { key: 'snapshots', class: 'columns backups' },
        h('div', {},
          h('section', { 'aria-labelledby': 'snapshots' }, h('h2', { id: 'snapshots' }, 'Snapshots'),
            snapshots.length ? table(['Name', 'Description', 'Taken', 'Consistency', 'Size', ''], snapshots.map((one) => row(guest, one)), ['Size']) : h('p', { class: 'empty' }, 'No snapshots yet.')),
          backups(guest),
          jobSection(jobsOf(guest))),
        h('div', { class: 'aside' },
          mayOperate(guest) && h('section', { 'aria-labelledby': 'take' }, h('h2', { id: 'take' }, 'New snapshot'), takeForm(guest)),
          h('section', { 'aria-labelledby': 'backups' }, h('h2', { id: 'backups' }, 'Backups'),
            h('dl', { class: 'facts list' }, fact('Last good backup', lastBackup(guest))), mayOperate(guest) && backupForm(guest)),
          guest.disks.length && mayOperate(guest) ? h('section', { 'aria-labelledby': 'template' }, h('h2', { id: 'template' }, 'New template'), templateForm(guest)) : null));
    },
  };
}
