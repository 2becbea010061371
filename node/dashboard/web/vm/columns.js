// @ts-check
// The columns of the VM list: what each shows, and the value by which it is sorted and searched.

import { h } from '../dom.js';
import { ago, bytes, dateTime, percent, rate } from '../format.js';
import { db } from '../store.js';
import { datedState, icon, labelTags, lastKnown, stateOf, stateWord, to, unconfirmedSince } from '../ui.js';

/** @typedef {Record<string, any> & {name: string}} Guest */
/**
 * @typedef {object} Column
 * @property {string} id Also its keyword in the filter.
 * @property {string} title
 * @property {number} width Relative to the other columns; about its pixels on a desktop.
 * @property {number} from The narrowest window that shows it by default.
 * @property {(vm: Guest) => unknown} cell
 * @property {(vm: Guest) => string | undefined} [hint]
 * @property {(vm: Guest) => string[]} [words] For `ID:PREFIX`. Without `number`, the first one also sorts.
 * @property {(vm: Guest) => number | undefined} [number] For sorting, and for `ID>NUMBER`.
 * @property {Record<string, number>} [units] The suffixes of that number.
 */

const BYTES = { '': 1, k: 2 ** 10, m: 2 ** 20, g: 2 ** 30, t: 2 ** 40 };
const AGE = { s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000, w: 604_800_000 };

/** @type {(vm: Guest) => Record<string, any> | undefined} */
const usage = (vm) => /** @type {Record<string, any>} */ (db.usage.guests)[vm.id];

/** The address that the cluster has assigned to a NIC, and those that the node has seen it use. @type {(vm: Guest, nic: Record<string, any>) => string[]} */
export function nicAddresses(vm, { address, mac }) {
  const seen = usage(vm)?.addresses?.[mac] ?? [];
  return address && !seen.includes(address) ? [address, ...seen] : seen;
}

/** @type {(vm: Guest) => string[]} */
export const addresses = (vm) => (vm.networks.length === 1 ? nicAddresses(vm, vm.networks[0]) : vm.networks.flatMap((/** @type {Guest} */ nic) => nicAddresses(vm, nic)));

const PROTECTION = { protected: ['ok', 'Protected'], unprotected: ['warn', 'Unprotected'], unknown: ['warn', 'Unknown'], idle: ['off', 'HA, idle'], off: ['', 'No HA'] };

/** @type {(vm: Guest) => keyof typeof PROTECTION} */
export function protectionOf({ failover, protection }) {
  if (failover === 'never') return 'off';
  if (!protection) return 'idle';
  if (protection.summary?.outcome === 'unknown' || unconfirmedSince(protection.summary ?? {})) return 'unknown';
  return protection.survives_node_loss ? 'protected' : 'unprotected';
}

/** The time of each VM's last good backup, because parsing it again for each sort is slow. @type {WeakMap<Guest, number>} */
const backupTimes = new WeakMap();

/** @type {(vm: Guest) => number} */
function backupTime(vm) {
  if (!backupTimes.has(vm)) backupTimes.set(vm, vm.backup?.last_success ? Date.parse(vm.backup.last_success) : -Infinity);
  return /** @type {number} */ (backupTimes.get(vm));
}

/** A column for the sum of two rates. @type {(id: string, title: string, from: number, one: string, other: string) => Column} */
function traffic(id, title, from, one, other) {
  const [first, second] = [`${one}_bytes_per_second`, `${other}_bytes_per_second`];
  /** @type {(vm: Guest) => number | undefined} */
  const sum = (vm) => (usage(vm)?.[first] === undefined ? undefined : usage(vm)?.[first] + (usage(vm)?.[second] ?? 0));
  return {
    id, title, from, width: 92, units: BYTES, number: sum, cell: (vm) => rate(sum(vm)),
    hint: (vm) => (sum(vm) === undefined ? undefined : `${rate(usage(vm)?.[first])} ${one}, ${rate(usage(vm)?.[second])} ${other}`),
  };
}

/** @type {(vm: Guest) => number | undefined} */
const cpuPercent = (vm) => (usage(vm)?.processor_permille === undefined ? undefined : usage(vm)?.processor_permille / 10 / vm.vcpus);

/** @type {Column[]} */
export const COLUMNS = [
  { id: 'name', title: 'Name', width: 170, from: 0, words: (vm) => [vm.name], hint: (vm) => [vm.name, vm.description].filter(Boolean).join(': '), cell: (vm) => h('a', { href: to.guest(vm), tabindex: -1 }, vm.name) },
  { id: 'state', title: 'State', width: 108, from: 0, words: (vm) => [stateWord(stateOf(vm)).toLowerCase()], hint: (vm) => lastKnown(/** @type {any} */ (vm)), cell: (vm) => datedState(stateOf(vm), /** @type {any} */ (vm)) },
  {
    id: 'node', title: 'Node', width: 112, from: 0, words: (vm) => (vm.node ? [vm.node.name] : []),
    cell: (vm) => [vm.node?.name ?? '–', vm.moving ? h('span', { class: 'going' }, vm.moving.target.id !== vm.node?.id ? ` → ${vm.moving.target.name}` : ' (in place)') : null],
  },
  { id: 'address', title: 'Address', width: 128, from: 0, words: addresses, hint: (vm) => addresses(vm).join(', '), cell: (vm) => addresses(vm).join(', ') || '–' },
  {
    id: 'protection', title: 'Protection', width: 128, from: 761, words: (vm) => [protectionOf(vm)], hint: (vm) => vm.protection?.summary?.detail,
    cell(vm) {
      const [symbol, word] = PROTECTION[protectionOf(vm)];
      return h('span', { class: symbol ? 'state' : 'quiet' }, symbol && icon(symbol), word);
    },
  },
  {
    id: 'backup', title: 'Last backup', width: 132, from: 761, units: AGE,
    // In whole seconds, so that the order does not depend on when each age is computed.
    number: (vm) => Math.floor(db.heard / 1000) * 1000 - backupTime(vm),
    words: ({ backup }) => [backup?.last_success ? 'good' : 'never', ...backup?.last_error ? ['failed'] : []],
    hint: ({ backup }) => (backup?.last_error ? `The last backup failed: ${backup.last_error}` : backup?.last_success && dateTime(backup.last_success)),
    cell: (vm) => [
      vm.backup?.last_error ? [icon('warn'), h('span', { class: 'sr' }, 'The last backup failed. Last good backup:'), ' '] : null,
      vm.backup?.last_success ? ago(db.now() - backupTime(vm)) : h('span', { class: 'quiet' }, 'Never'),
    ],
  },
  { id: 'memory', title: 'Memory', width: 80, from: 900, units: BYTES, number: (vm) => vm.memory_bytes, cell: (vm) => bytes(vm.memory_bytes) },
  { id: 'vcpus', title: 'vCPUs', width: 64, from: 1400, units: { '': 1 }, number: (vm) => vm.vcpus, cell: (vm) => vm.vcpus },
  { id: 'cpu', title: 'CPU', width: 64, from: 1000, units: { '': 1, '%': 1 }, number: cpuPercent, cell: (vm) => (cpuPercent(vm) === undefined ? '–' : percent(Number(cpuPercent(vm)) / 100)) },
  traffic('disk', 'Disk', 1100, 'read', 'written'),
  traffic('network', 'Network', 1100, 'received', 'sent'),
  { id: 'dirty', title: 'Dirty rate', width: 96, from: 1600, units: BYTES, number: (vm) => usage(vm)?.dirty_bytes_per_second, cell: (vm) => rate(usage(vm)?.dirty_bytes_per_second) },
  {
    id: 'labels', title: 'Labels', width: 200, from: 1240, words: (vm) => Object.entries(vm.labels).map((pair) => pair.join('=').toLowerCase()),
    hint: (vm) => Object.entries(vm.labels).map((pair) => pair.join('=')).join(' '), cell: (vm) => labelTags(vm.labels),
  },
];
