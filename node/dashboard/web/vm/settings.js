// @ts-check
// The tab "Settings" of a VM's page, and the further settings of a new VM.

import { mayOperate } from '../access.js';
import { controls, valuesOf } from '../admin/fields.js';
import { pending } from '../admin/resource.js';
import { Failure, get } from '../api.js';
import { fieldOf, put, readDeclarations } from '../declared.js';
import { h } from '../dom.js';
import { choice, form, labels } from '../form.js';
import { changed } from '../store.js';
import { changeWithinReserve } from './change.js';

/** @typedef {import('godwit-api').components['schemas']} Schemas */
/** @typedef {import('../admin/fields.js').Field} Field */
/** @typedef {import('../admin/fields.js').Values} Values */

/** The form for a new VM has its own fields for these, or its disks decide them. Delete protection is turned on afterward. */
const NOT_FOR_NEW = ['labels', 'vcpus', 'memory_bytes', 'failover', 'standby', 'firmware', 'boot_order', 'delete_protection', 'pc.tpm'];

/** @type {() => (guest: Schemas['Guest']) => Node} */
export function settingsTab() {
  /** What is typed, and what the cluster had before each field was edited. @type {[Values, Values]} */
  const [values, saved] = [{}, {}];
  /** @type {{failure?: Error, revision?: number, isLoaded?: boolean}} */
  const view = {};

  /** Updates the fields that are not being edited. @type {(guest: Schemas['Guest'], fields: Field[]) => Promise<Values>} */
  async function follow(guest, fields) {
    const now = valuesOf(fields, await get(`/v1/guests/${guest.id}/settings?stale=true`));
    for (const { name } of fields.filter((one) => values[one.name] === saved[one.name])) values[name] = saved[name] = now[name];
    view.isLoaded = true;
    changed();
    return now;
  }

  /** @type {(guest: Schemas['Guest'], settings: Schemas['Setting'][], fields: Field[]) => Promise<void>} */
  async function save(guest, settings, fields) {
    const now = await follow(guest, fields), typed = { ...values }, body = {};
    const edited = fields.filter(({ name }) => typed[name] !== saved[name]);
    if (!edited.length) throw new Failure({ message: 'no value was changed' });
    for (const { name, label, type } of edited) {
      if (now[name] !== saved[name] && now[name] !== typed[name]) {
        throw new Failure({ message: `someone else has changed “${label}” since you edited it`, fix: 'reload the page, and repeat your change' });
      }
      const value = type.parse(typed[name]), isLabels = settings.some((one) => one.name === name && one.kind.type === 'labels');
      // `null` removes a label, and returns another setting to its default.
      const removed = isLabels && Object.fromEntries(Object.keys(labels(saved[name])).map((key) => [key, null]));
      put(body, name, removed ? { ...removed, ...value } : typed[name].trim() === '' ? null : value);
    }
    await changeWithinReserve(guest, 'PATCH', 'settings', body, `Saved the settings of ${guest.name}`);
    for (const { name } of edited) saved[name] = typed[name];
    view.revision = undefined;
  }

  return (guest) => {
    const { value, failure } = readDeclarations();
    if (!value) return pending(failure);
    const fields = value.vm.map((setting) => fieldOf(setting));
    if (view.revision !== guest.revision) {
      view.revision = guest.revision;
      follow(guest, fields).catch((error) => {
        view.failure = error;
        changed();
      });
    }
    if (!view.isLoaded) return pending(view.failure ?? null);
    const shown = controls(fields, values);
    return h('div', { key: 'settings', class: 'settings' },
      mayOperate(guest) ? form(view, 'Save settings', () => save(guest, value.vm, fields), shown) : h('fieldset', { class: 'read-only', disabled: true }, shown));
  };
}

/** The settings that a new VM rarely needs. An empty field is left to the cluster. @type {() => {render: () => Node, addTo: (request: Record<string, any>) => void}} */
export function moreSettings() {
  /** @type {Values} */
  const values = {};
  let isOpen = false;
  /** @type {() => Field[]} */
  const fields = () => (isOpen ? readDeclarations().value?.vm ?? [] : []).filter(({ name }) => !NOT_FOR_NEW.includes(name)).map((setting) => {
    const { kind } = setting, field = fieldOf(setting, true);
    const words = kind.type === 'switch' ? [['true', 'On'], ['false', 'Off']] : kind.type === 'choice' && kind.choices.map(({ word }) => [word, word]);
    return words ? { ...field, type: { ...field.type, control: (all, name) => choice(all, name, [['', 'Default'], ...words]) } } : field;
  });
  const open = () => {
    isOpen = true;
    changed();
  };
  return {
    render: () => (isOpen ? h('div', { key: 'more', class: 'settings' }, fields().length ? controls(fields(), values) : pending(readDeclarations().failure))
      : h('div', { key: 'closed' }, h('button', { type: 'button', onclick: open }, 'More settings'))),
    addTo(request) {
      for (const { name, type } of fields().filter((one) => values[one.name])) put(request, name.replace(/^pc\./, 'hardware.pc.'), type.parse(values[name]));
    },
  };
}
