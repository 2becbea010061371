// @ts-check
// Form fields from the declarations of settings, which the node serves.

import { may } from './access.js';
import { LABELS, TEXT, number, oneOf } from './admin/fields.js';
import { get } from './api.js';
import { h } from './dom.js';
import { changed } from './store.js';

/** @typedef {import('godwit-api').components['schemas']} Schemas */
/** @typedef {Schemas['Setting']} Setting */
/** @typedef {import('./admin/fields.js').Field} Field */
/** @typedef {import('./admin/fields.js').Type} Type */

const MIB = 2 ** 20;

/** @type {Record<Setting['effect'], string>} */
const EFFECTS = {
  now: '', 'hot-plug': '', 'next-start': 'Applies at the next start.', stopped: 'The VM must be stopped.', 'next-lease': 'A node keeps its current lease until that expires.',
};

/** @type {Type} */
const FAILOVER = {
  show: (/** @type {Schemas['Failover']} */ policy) => (policy === 'never' ? policy : String(policy.restart.priority)),
  parse: (typed) => (typed === 'never' ? typed : { restart: { priority: Number(typed) } }),
  control(values, name) {
    const isOn = values[name] !== 'never';
    /** @type {(event: Event) => void} */
    const keep = ({ target }) => {
      values[name] = /** @type {HTMLInputElement} */ (target).value;
      changed();
    };
    return h('span', { class: 'pair' },
      h('select', { name, oninput: keep }, h('option', { value: 'never', selected: !isOn }, 'Disabled'), h('option', { value: '0', selected: isOn }, 'Restart')),
      isOn && h('input', { name: 'priority', type: 'number', min: 0, max: 255, value: values[name], oninput: keep, 'aria-label': 'Failover priority' }));
  },
};

/** @type {{value: Schemas['SettingDeclarations'] | null, failure: Error | null, request: Promise<void> | null}} */
const declarations = { value: null, failure: null, request: null };

/** Starts to read them. The page is redrawn when they have arrived. @type {() => typeof declarations} */
export function readDeclarations() {
  if (!declarations.value) {
    declarations.request ??= get('/v1/setting-declarations').then((value) => {
      declarations.value = value;
    }, (failure) => {
      declarations.failure = failure;
      setTimeout(() => (declarations.request = null), 5000);
    }).then(changed);
  }
  return declarations;
}

/** The control of a setting, and the unit in its label. @type {(setting: Setting) => [Type, string?]} */
function typeOf({ kind, default: usual }) {
  switch (kind.type) {
    case 'switch': return [oneOf([false, 'Off'], [true, 'On'])];
    case 'choice': return [oneOf(...kind.choices.map(({ word }) => /** @type {[string, string]} */ ([word, word])))];
    case 'labels': return [LABELS];
    case 'failover': return [FAILOVER];
    case 'text': case 'order': return [{ ...TEXT, parse: (typed) => typed.trim() }];
    case 'number': break;
  }
  switch (kind.unit) {
    // Hot plug works in blocks of 2 MiB.
    case 'bytes': return [number(1024 * MIB, 2 * MIB), 'GiB'];
    case 'bytes-per-second': return [number(MIB), 'MiB/s'];
    case 'thousandths': return [number(1000)];
    case 'count': return [number()];
    case 'seconds': return usual.endsWith('d') ? [number(86_400), 'days'] : usual.endsWith('s') ? [number(), 'seconds'] : [number(60), 'minutes'];
  }
}

/** `isNew` is for an object that is being created, where no change has to wait. @type {(setting: Setting, isNew?: boolean) => Field} */
export function fieldOf(setting, isNew = false) {
  const { name, title, group, help, kind, role, effect } = setting, [type, unit] = typeOf(setting);
  const zero = kind.type === 'number' && kind.zero ? `0 means ${kind.zero}.` : '';
  const isLocked = !isNew && role === 'operator' && !may('operator');
  return {
    name, group, label: unit ? `${title} (${unit})` : title,
    hint: [`${help.replaceAll('`', '')}.`, zero, isNew ? '' : EFFECTS[effect]].filter(Boolean).join(' '),
    type: isLocked ? { ...type, control: (...all) => h('fieldset', { class: 'read-only', disabled: true }, type.control(...all)) } : type,
  };
}

/** Sets `KEY` or `KEY.KEY`. @type {(body: Record<string, any>, name: string, value: unknown) => void} */
export function put(body, name, value) {
  const keys = name.split('.'), last = /** @type {string} */ (keys.pop());
  keys.reduce((object, key) => (object[key] ??= {}), body)[last] = value;
}
