// @ts-check
// The selected VMs of a list, and the bar with their actions.

import { isSelected, mayOperate } from '../access.js';
import { h } from '../dom.js';
import { changed, db } from '../store.js';
import { button, byName } from '../ui.js';
import { ACTIONS } from './actions.js';
import { openAction } from './dialog.js';

/** @typedef {import('./actions.js').Guest} Guest */

/** @type {import('./actions.js').Action[]} */
const OFFERED = [ACTIONS.start, ACTIONS.stop, ACTIONS.reboot, ACTIONS.migrate, ACTIONS.backUp, ACTIONS.enableHa, ACTIONS.disableHa, ACTIONS.label, ACTIONS.delete];

/** It outlasts a change of the filter, so that VMs can be collected with several searches. */
export class Selection {
  /** @type {Set<string>} */
  #ids = new Set();
  /** The ID of the VM at which a range begins. */
  #anchor = '';

  /** @type {(vm: Guest) => boolean} */
  has = (vm) => this.#ids.has(vm.id);

  /** @type {(vms: Guest[], isOn: boolean) => void} */
  set(vms, isOn) {
    for (const { id } of vms) this.#ids[isOn ? 'add' : 'delete'](id);
    changed();
  }

  clear() {
    this.#ids.clear();
    changed();
  }

  /** With `isRange`, the rows since the last toggled one follow. @type {(shown: Guest[], at: number, isRange?: boolean) => void} */
  toggle(shown, at, isRange) {
    const anchor = isRange ? shown.findIndex(({ id }) => id === this.#anchor) : -1, from = anchor < 0 ? at : anchor;
    this.set(shown.slice(Math.min(from, at), Math.max(from, at) + 1), !this.has(shown[at]));
    this.#anchor = shown[at].id;
  }

  /** @type {(shown: Guest[]) => void} */
  toggleAll(shown) {
    this.set(shown, !shown.every(this.has));
  }

  /** @type {(shown: Guest[]) => Node | null} */
  bar(shown) {
    for (const id of this.#ids) if (!db.guests.has(id) || !isSelected(db.guests.get(id))) this.#ids.delete(id);
    if (!this.#ids.size) return null;
    const vms = [...this.#ids].map((id) => db.guests.get(id)), visible = shown.filter(this.has).length;
    /** @type {(action: import('./actions.js').Action) => void} */
    const open = (action) => openAction(action, byName(new Map(vms.map((vm) => [vm.id, vm]))));
    return h('section', { key: 'selection', class: 'selection', 'aria-label': 'Selected VMs' },
      h('p', { role: 'status' }, h('b', {}, `${vms.length.toLocaleString('en')} selected`),
        visible < vms.length ? h('span', { class: 'warn' }, `, ${(vms.length - visible).toLocaleString('en')} hidden by the filter`) : null),
      visible < shown.length ? button(`Select all ${shown.length.toLocaleString('en')}`, () => this.set(shown, true), { key: 'all', class: 'quiet' }) : null,
      button('Clear', () => this.clear(), { key: 'clear', class: 'quiet' }),
      h('div', { key: 'actions', class: 'buttons' },
        OFFERED.filter((action) => vms.some(action.isAllowed ?? mayOperate)).map((action) => button(action.verb, () => open(action), { key: action.verb }))));
  }
}
