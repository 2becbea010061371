// A VM's NICs.

import { mayOperate } from '../access.js';
import { advice } from '../advice.js';
import { h } from '../dom.js';
import { choice, entry, form, text } from '../form.js';
import { db } from '../store.js';
import { ask, button, byName, table } from '../ui.js';
import { change, changeWithinReserve, removalDelay, reported } from './change.js';
import { nicAddresses } from './columns.js';

/** @typedef {import('./change.js').Guest} Guest */
/** @typedef {Record<string, any>} Nic The API's `NetworkCard`. */

/** @type {(guest: Guest, nic: Nic) => Promise<void>} */
async function remove(guest, nic) {
  const sure = await ask({ title: `Remove ${nic.id} from ${guest.name}?`, text: `The VM loses its connections and addresses on this NIC in network ${nic.network.name}.${removalDelay(guest)}`, yes: 'Remove NIC', danger: true });
  if (sure !== null) await change(guest, 'POST', 'remove-device', { id: nic.id }, `Removed ${nic.id} from ${guest.name}`);
}

/** @type {(guest: Guest, nic: Nic) => Node} */
const row = (guest, nic) => h('tr', { key: nic.id },
  h('th', { scope: 'row' }, nic.id),
  h('td', {}, nic.network.name, guest.pending?.remove.includes(nic.id) ? h('small', { class: 'warn' }, 'Removal pending') : null),
  h('td', { class: 'mono' }, nic.mac), h('td', { class: 'mono' }, nicAddresses(guest, nic).join(', ') || '–'),
  h('td', {}, mayOperate(guest) && h('div', { class: 'buttons' }, button('Remove', () => reported(remove(guest, nic)), { 'aria-label': `Remove ${nic.id}` }))));

/** Needs the list of networks. @type {() => (guest: Guest) => Node[]} */
export function nicEditor() {
  const values = {}, view = {};

  /** @type {(guest: Guest) => Node} */
  function addForm(guest) {
    const networks = byName(db.networks);
    if (!networks.length) return h('p', { class: 'empty' }, advice('To add a NIC, an administrator must create a network with `godwit network create`.'));
    if (!db.networks.has(values.network)) values.network = (networks.find((one) => one.name === 'default') ?? networks[0]).id;
    const add = () => changeWithinReserve(guest, 'POST', 'networks', { network: values.network, mac: values.mac?.trim() || undefined }, `Added a NIC to ${guest.name}`);
    return form(view, 'Add NIC', add, h('div', { class: 'entries' },
      entry('Network', choice(values, 'network', networks.map((one) => [one.id, `${one.name}${one.nodes.length ? '' : ' (not available on any node)'}`]))),
      entry('MAC address', text(values, 'mac', { placeholder: 'Random' }))));
  }

  return (guest) => [
    guest.networks.length ? table(['NIC', 'Network', 'MAC address', 'IP address', ''], guest.networks.map((nic) => row(guest, nic)), []) : h('p', { class: 'empty' }, 'No NICs.'),
    mayOperate(guest) && addForm(guest),
  ];
}
