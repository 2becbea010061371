// @ts-check
// What can be done with one VM or many: what the user is told before, when it is already so, and how it is done and confirmed.

import { may } from '../access.js';
import { Failure } from '../api.js';
import { choice, entry, labels, text } from '../form.js';
import { count } from '../format.js';
import { outcome } from '../operation.js';
import { db, need, until } from '../store.js';
import { byName } from '../ui.js';
import { get, send } from './requests.js';

/** @typedef {Record<string, any> & {name: string}} Guest */
/** @typedef {Record<string, string>} Values */
/**
 * @typedef {object} Action
 * @property {string} verb
 * @property {(what: string) => string} title
 * @property {string} done
 * @property {(vms: Guest[]) => string} effect What will happen.
 * @property {(vm: Guest, values: Values, force: boolean) => Promise<string | void>} run Resolves when it is complete, with a remark if there is one.
 * @property {string} [already]
 * @property {(vm: Guest, values: Values) => boolean | Promise<boolean>} [isAlready]
 * @property {(vm: Guest) => boolean} [isAllowed] By default, for an operator of the VM's project.
 * @property {(values: Values) => unknown} [fields]
 * @property {(values: Values) => void} [validate]
 * @property {() => number} [maxInProgress]
 * @property {boolean} [isDangerous]
 */

/** As in control-plane/src/grace.rs. */
const DEFAULT_GRACE_SECONDS = 30;
/** How long a VM may take to start or to be forced off. */
const TIMEOUT_MS = 300_000;
/** Well below a project's limit of unfinished jobs. */
const MAX_BACKUPS = 32;

/** @type {(vm: Guest) => number} */
const graceSeconds = (vm) => Number(vm.labels['stop-grace'] ?? DEFAULT_GRACE_SECONDS);

/** @type {(vms: Guest[]) => string} */
function shutdown(vms) {
  const all = vms.map(graceSeconds).sort((a, b) => a - b), [least, most] = [all[0], all.at(-1)];
  if (most === 0) return 'The grace period is 0 s, so the power is cut immediately. Data not yet written to disk is lost.';
  return `The guest OS gets a shutdown request, as from the power button. If it is still running after its grace period of ${least === most ? most : `${least} to ${most}`} s, `
    + 'the VM is forced off, and data not yet written to disk is lost.';
}

/** @type {(vms: Guest[], has: (vm: Guest) => unknown, one: string, many: string) => string} */
function exceptions(vms, has, one, many) {
  const n = vms.filter(has).length;
  return n ? ` ${vms.length === 1 ? 'This VM' : count(n, 'VM')} ${n === 1 ? one : many}.` : '';
}

/** @type {(vm: Guest) => boolean} */
const isRunning = (vm) => vm.intent === 'running' && ['running', 'paused'].includes(vm.state) && !vm.rebooting && !vm.unconfirmed_since;
/** @type {(vm: Guest) => boolean} */
const isStopped = (vm) => vm.intent === 'stopped' && !vm.node;

/**
 * Waits until the VM, at `revision` or later, has reached a state.
 * @type {(vm: Guest, revision: number, hasReached: (vm: Guest) => boolean, graceMs?: number) => Promise<Guest>}
 */
async function reached({ id }, revision, hasReached, graceMs = 0) {
  const deadline = Date.now() + graceMs + TIMEOUT_MS;
  /** @type {(vm: Guest) => boolean} */
  const isSettled = (vm) => vm.revision >= revision && (hasReached(vm) || (vm.state === 'failed' && vm.intent === 'running') || vm.state === 'unknown');
  await until(() => !db.guests.has(id) || isSettled(db.guests.get(id)) || Date.now() > deadline);
  const known = db.guests.get(id);
  const now = known && isSettled(known) ? known : await get(`/v1/guests/${id}?stale=true`);
  if (hasReached(now)) return now;
  if (now.failure && now.state === 'failed') throw new Failure(now.failure);
  throw new Failure({ message: `the request was accepted, but ${now.state === 'unknown' ? 'the VM’s node is lost' : `the VM is still ${now.state}`}`, fix: 'see `godwit vm show`' });
}

/** Returns the VM's revision after the request. @type {(vm: Guest, action: string, body?: object) => Promise<number>} */
async function post(vm, action, body) {
  const { object, revision } = await send('POST', `/v1/guests/${vm.id}/${action}`, body);
  return object?.revision ?? revision;
}

/** @type {(vm: Guest) => string | undefined} */
const forcedOff = ({ stop }) => (stop?.forced_after_seconds === undefined ? undefined : `forced off after ${stop.forced_after_seconds} s`);

/** @type {(vm: Guest, settings: object, force: boolean) => Promise<string | undefined>} */
const configure = async (vm, settings, force) => (await send('PATCH', `/v1/guests/${vm.id}/settings${force ? '?force=true' : ''}`, settings)).warnings?.join('; ');

/** @type {(collection: 'jobs' | 'migrations', begun: {id: string}) => Promise<void>} */
async function finished(collection, { id }) {
  const failure = await outcome(collection, id);
  if (failure) throw new Failure(failure);
}

/** The cluster rejects migrations beyond its limits, and all of them may share a node. @type {() => number} */
const maxMigrations = () => Math.min(db.settings.migrations_per_node, db.settings.migrations_per_cluster);

/** `null` removes a label. @type {(values: Values) => Record<string, string | null>} */
function labelChanges({ set, remove = '' }) {
  const removed = remove.split(/[\s,]+/).filter(Boolean), wanted = labels(set);
  const wrong = removed.find((key) => key.includes('=') || Object.hasOwn(wanted, key));
  if (wrong) throw new Failure({ message: `cannot remove ${wrong}`, fix: 'enter only keys, and none that you also set' });
  if (!removed.length && !Object.keys(wanted).length) throw new Failure({ message: 'no label was entered' });
  return { ...Object.fromEntries(removed.map((key) => [key, null])), ...wanted };
}

/** @satisfies {Record<string, Action>} */
export const ACTIONS = {
  start: {
    verb: 'Start', title: (what) => `Start ${what}`, done: 'started', already: 'already running',
    effect: () => 'Each stopped VM starts on the node that fits it best.',
    isAlready: isRunning,
    async run(vm, _, force) {
      if (vm.intent === 'stopped' && vm.node) throw new Failure({ message: 'the VM is shutting down', fix: 'start it when it has stopped' });
      const isStarting = vm.node && (vm.state === 'starting' || vm.rebooting);
      const now = await reached(vm, isStarting ? vm.revision : await post(vm, force ? 'start?force=true' : 'start', {}), (one) => isRunning(one) || isStopped(one));
      if (isStopped(now)) throw new Failure(now.failure ?? { message: 'the VM has stopped again', fix: 'see `godwit vm logs`' });
    },
  },
  stop: {
    verb: 'Stop', title: (what) => `Stop ${what}`, done: 'stopped', already: 'already stopped', isDangerous: true,
    effect: (vms) => `${shutdown(vms)} It stays stopped until you start it.`,
    isAlready: isStopped,
    async run(vm) {
      const graceMs = (vm.stop?.requested_grace_seconds ?? graceSeconds(vm)) * 1000;
      return forcedOff(await reached(vm, vm.intent === 'stopped' ? vm.revision : await post(vm, 'stop'), isStopped, graceMs));
    },
  },
  forceStop: {
    verb: 'Force stop', title: (what) => `Force stop ${what}`, done: 'forced off', already: 'already stopped', isDangerous: true,
    effect: () => 'This is like pulling the power cord. Data not yet written to disk will be lost.',
    isAlready: isStopped,
    run: async (vm) => void await reached(vm, await post(vm, 'stop?force=true'), isStopped),
  },
  reboot: {
    verb: 'Reboot', title: (what) => `Reboot ${what}`, done: 'rebooted', isDangerous: true,
    effect: (vms) => `${shutdown(vms)} Then it starts again${vms.some((vm) => vm.pending) ? ', with its pending change applied' : ''}.`
      + `${vms.length > 1 ? ' All VMs reboot at about the same time.' : ''}${exceptions(vms, isStopped, 'is stopped, and cannot reboot', 'are stopped, and cannot reboot')}`,
    run: async (vm) => void await reached(vm, await post(vm, 'reboot'), isRunning, graceSeconds(vm) * 1000),
  },
  resume: {
    verb: 'Resume', title: (what) => `Resume ${what}`, done: 'resumed', already: 'already running',
    effect: () => 'A paused VM continues where it was.',
    isAlready: (vm) => isRunning(vm) && vm.state === 'running' && !vm.pause_requested,
    run: async (vm) => void await reached(vm, await post(vm, 'resume'), (one) => one.state === 'running'),
  },
  migrate: {
    verb: 'Migrate', title: (what) => `Migrate ${what}`, done: 'migrated', already: 'already on that node',
    effect: (vms) => 'A running VM migrates live, with its local disks, and pauses briefly at the end. A stopped VM migrates only if it has local disks.'
      + `${vms.length > 1 ? ` Up to ${maxMigrations()} migrate at a time.` : ''}`,
    isAllowed: () => may('operator'),
    fields: (values) => entry('Target node', choice(values, 'target', [
      ['', 'Automatic: the best other node for each VM'], .../** @type {Guest[]} */ (byName(db.nodes)).filter((node) => !node.witness).map(({ id, name }) => [id, name])])),
    maxInProgress: maxMigrations,
    async isAlready(vm, { target }) {
      if (!target || vm.moving) return false;
      if (vm.node) return vm.node.id === target;
      const homes = [];
      for (const { volume } of vm.disks) homes.push((await get(`/v1/volumes/${volume.id}?stale=true`)).node?.id);
      return homes.includes(target) && homes.every((id) => !id || id === target);
    },
    async run(vm, { target }, force) {
      const isOnItsWay = target && vm.moving?.target.id === target;
      await finished('migrations', isOnItsWay ? { id: vm.moving.migration } : await send('POST', `/v1/guests/${vm.id}/migrate${force ? '?force=true' : ''}`, { target: target || undefined }));
    },
  },
  backUp: {
    verb: 'Back up', title: (what) => `Back up ${what}`, done: 'backed up',
    effect: () => 'Running VMs keep running. No schedule deletes these backups.',
    fields(values) {
      const targets = need('backup-targets') ? byName(/** @type {any} */ (db['backup-targets'])) : [];
      values.target ??= /** @type {Guest} */ (targets[0])?.id;
      return entry('Target', choice(values, 'target', targets.map((/** @type {Guest} */ { id, name }) => [id, name])));
    },
    validate({ target }) {
      if (!target) throw new Failure({ message: 'the cluster has no backup target', fix: 'add one with `godwit backup target create`' });
    },
    maxInProgress: () => MAX_BACKUPS,
    run: async (vm, { target }) => finished('jobs', await send('POST', `/v1/guests/${vm.id}/backups`, { target })),
  },
  enableHa: {
    verb: 'Enable HA', title: (what) => `Enable HA for ${what}`, done: 'given HA', already: 'already had HA',
    effect: () => 'If its node fails, a VM restarts on another node. Its local disks get a second replica, which takes space there, and it is protected once that is in sync. '
      + 'A VM that already has HA keeps its priority.',
    fields: (values) => may('operator') && entry('Priority', text(values, 'priority', { type: 'number', min: 0, max: 255, placeholder: 0 }), 'From 0 to 255. Higher priorities restart first.'),
    isAlready: (vm) => vm.failover !== 'never',
    run: (vm, { priority }, force) => configure(vm, { failover: { restart: { priority: Number(priority ?? 0) } } }, force),
  },
  disableHa: {
    verb: 'Disable HA', title: (what) => `Disable HA for ${what}`, done: 'left without HA', already: 'already without HA', isDangerous: true,
    effect: (vms) => `If its node fails, a VM stays down until that node returns. Its disks keep their replicas.${exceptions(vms, (vm) => vm.standby, 'loses its standby', 'lose their standbys')}`,
    isAlready: (vm) => vm.failover === 'never',
    run: (vm, _, force) => configure(vm, { failover: 'never', ...(vm.standby && { standby: false }) }, force),
  },
  label: {
    verb: 'Edit labels', title: (what) => `Change the labels of ${what}`, done: 'labeled', already: 'already labeled',
    effect: () => 'Other labels are kept. Security groups, placement rules and backup schedules select VMs by label, and follow immediately.',
    fields: (values) => [entry('Set', text(values, 'set', { placeholder: 'tier=db owner=eve' })), entry('Remove', text(values, 'remove', { placeholder: 'tier owner' }), 'Only the keys')],
    validate: labelChanges,
    isAlready: (vm, values) => Object.entries(labelChanges(values)).every(([key, value]) => (Object.hasOwn(vm.labels, key) ? vm.labels[key] : null) === value),
    run: (vm, values, force) => configure(vm, { labels: labelChanges(values) }, force),
  },
  delete: {
    verb: 'Delete', title: (what) => `Delete ${what}`, done: 'deleted', already: 'already deleted', isDangerous: true,
    effect: (vms) => 'The settings are lost for good, and unfinished backups are canceled. Volumes and existing backups are kept. A VM with snapshots is not deleted.'
      + exceptions(vms, (vm) => vm.node, 'is not stopped, and will not be deleted', 'are not stopped, and will not be deleted')
      + exceptions(vms, (vm) => !vm.node && vm.delete_protection, 'has delete protection, and will not be deleted', 'have delete protection, and will not be deleted'),
    run: async (vm) => void await send('DELETE', `/v1/guests/${vm.id}`),
  },
};
