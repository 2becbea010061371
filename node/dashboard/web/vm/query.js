// @ts-check
// Filters and sorts the VM list.

import { COLUMNS, addresses, protectionOf } from './columns.js';

/** @typedef {import('./columns.js').Guest} Guest */
/** @typedef {import('./columns.js').Column} Column */

const ALIASES = new Map([['ip', 'address'], ['ha', 'protection'], ['net', 'network']]);
/** @type {Record<string, (a: number, b: number) => boolean>} */
const COMPARISONS = { '<': (a, b) => a < b, '<=': (a, b) => a <= b, '>': (a, b) => a > b, '>=': (a, b) => a >= b };

/** Text that sorts `web-2` before `web-10` with `<`, which is many times faster than a collator. @type {(text: string) => string} */
const naturalKey = (text) => text.replace(/\d+/g, (digits) => digits.padStart(10, '0'));

/** The store replaces a VM's object when it changes. @type {WeakMap<Guest, {key: string, text: string, labels: string[]}>} */
const prepared = new WeakMap();

/** @type {(vm: Guest) => {key: string, text: string, labels: string[]}} */
function prepare(vm) {
  let found = prepared.get(vm);
  if (!found) {
    const text = [vm.name, vm.node?.name, vm.description, ...Object.values(vm.labels), ...vm.networks.map((/** @type {Guest} */ nic) => nic.mac)];
    found = { key: naturalKey(vm.name), text: text.join('\n').toLowerCase(), labels: Object.entries(vm.labels).map((pair) => pair.join('=').toLowerCase()) };
    prepared.set(vm, found);
  }
  return found;
}

/** Returns `null` for a comparison that is incomplete or invalid. @type {(word: string) => ((vm: Guest) => boolean) | null} */
function condition(word) {
  const [, keyword, operator, rest] = /^([a-z]+)(:|[<>]=?)(.*)$/.exec(word) ?? [];
  const { id, words, number, units = {} } = COLUMNS.find((column) => column.id === (ALIASES.get(keyword) ?? keyword)) ?? {};
  if (operator === ':' && words) {
    const wanted = rest.split(',');
    // Links from messages list whole names.
    if (id === 'name' && wanted.length > 1) return (vm) => wanted.includes(vm.name);
    return (vm) => words(vm).some((one) => wanted.some((prefix) => one.startsWith(prefix)));
  }
  if (id) {
    const [, digits, unit] = /^(\d+(?:\.\d+)?)([a-z%]?)(?:i?b)?(?:\/s)?$/.exec(rest) ?? [];
    if (!number || operator === ':' || !Object.hasOwn(units, unit)) return null;
    const limit = Number(digits) * units[unit], compare = COMPARISONS[operator];
    return (vm) => compare(number(vm) ?? NaN, limit);
  }
  if (word.includes('=')) return (vm) => prepare(vm).labels.some((label) => label.startsWith(word));
  const isProtection = word.endsWith('protected');
  return (vm) => prepare(vm).text.includes(word) || (isProtection && protectionOf(vm) === word) || addresses(vm).some((address) => address.includes(word));
}

/** A VM must match all words. An invalid one matches nothing, so that no action can hit VMs that were not meant. @type {(typed: string) => {matches: (vm: Guest) => boolean, invalid?: string}} */
export function parseFilter(typed) {
  const words = typed.toLowerCase().split(/\s+/).filter(Boolean), conditions = words.map(condition);
  return { matches: (vm) => conditions.every((holds) => holds?.(vm)), invalid: words[conditions.indexOf(null)] };
}

/** VMs without a value come last in both directions. @type {(vms: Guest[], column: Column, isDescending: boolean) => Guest[]} */
export function sorted(vms, { id, number, words }, isDescending) {
  const sign = isDescending ? -1 : 1;
  /** Many VMs share a node or a label. @type {Map<string, string>} */
  const keys = new Map();
  /** @type {(word: string) => string | undefined} */
  const keyOf = (word) => keys.get(word) ?? keys.set(word, naturalKey(word)).get(word);
  const rows = vms.map((vm) => {
    const name = prepare(vm).key, word = number || id === 'name' ? undefined : words?.(vm)[0];
    return { vm, name, value: number ? number(vm) : id === 'name' ? name : word && keyOf(word) };
  });
  rows.sort((a, b) => {
    if (a.value === b.value) return a.name < b.name ? -1 : 1;
    if (a.value === undefined || b.value === undefined) return a.value === undefined ? 1 : -1;
    return a.value < b.value ? -sign : sign;
  });
  return rows.map(({ vm }) => vm);
}
