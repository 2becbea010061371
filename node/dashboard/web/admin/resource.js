// The list and the forms of any collection of the API, from its description.

import { get, send } from '../api.js';
import { h } from '../dom.js';
import { form, nameEntry } from '../form.js';
import { projectNameEntry, storedName } from '../projects.js';
import { changed, readList, repeated } from '../store.js';
import { act, ask, button, byName, failed, pageButton, say, table } from '../ui.js';
import { bodyOf, changesOf, controls, valuesOf } from './fields.js';

/** @typedef {import('./fields.js').Item} Item */
/** @typedef {import('./fields.js').Values} Values */
/** @typedef {import('./fields.js').Field} Field */
/** @typedef {{title: string, about?: string, action?: () => Node | null, render: () => any}} Panel */
/**
 * @typedef {object} Creation
 * @property {(values: Values) => Field[]} fields All but the name.
 * @property {() => Values} [initial]
 * @property {boolean} [inProject]
 * @property {(body: Item) => Item} [request] Adapts the body to the API.
 * @property {(item: Item) => Node | null} [result] What to show instead of returning to the list.
 */
/**
 * @typedef {object} Edit
 * @property {(values: Values, item: Item) => Field[]} fields
 * @property {(path: string, changes: Item, current: Item) => Promise<Item>} save
 * @property {(item: Item) => Item} [read] Adapts the object to the fields.
 * @property {(item: Item) => boolean} [when]
 * @property {string} [about]
 */
/**
 * @typedef {object} Action
 * @property {string} verb
 * @property {string} done
 * @property {string} [post] The last part of the path to post to. Without it, the object is deleted.
 * @property {string} [warning] Asks for confirmation with this text.
 * @property {(item: Item) => boolean} [when]
 */
/**
 * @typedef {object} Resource
 * @property {string} collection Its path below `/v1`.
 * @property {string} title
 * @property {string} noun
 * @property {string} about
 * @property {Record<string, (item: Item) => any>} columns By title; all but the name.
 * @property {(item: Item) => boolean} mayChange
 * @property {(item: Item) => boolean} [isListed]
 * @property {Creation} create
 * @property {Edit} [edit]
 * @property {() => (items: Item[]) => Node | null} [below] Creates what is shown below the list.
 * @property {Action[]} actions
 */

const LIST_MS = 2000;

/** @type {(warning: string, when?: Action['when']) => Action} */
export const deletion = (warning, when) => ({ verb: 'Delete', done: 'Deleted', warning, when });

/** @type {(failure: Error | null) => Node} */
export const pending = (failure) => (failure ? failed(failure) : h('p', { class: 'empty' }, 'Loading…'));

/** @type {(response: Item, done: string) => void} */
const report = (response, done) => say([done, ...response.warnings ?? []].join('. Warning: '));

/** Returns a function that opens `href`, unless the user has left the current page by then. @type {(href: string) => () => void} */
function returnTo(href) {
  const from = location.hash;
  return () => {
    if (location.hash === from) location.hash = href;
  };
}

/** @type {(resource: Resource, home: string) => Panel} */
function listPanel({ collection, title, noun, about, columns, mayChange, isListed = () => true, edit, actions, below }, home) {
  const more = below?.();
  // The stream does not report all changes, such as the use of a project or the expiry of an identity.
  const poll = () => repeated(() => readList(collection), LIST_MS);
  let read = poll(), items = null;
  const run = async ({ verb, done, post, warning }, { id, name }) => {
    if (warning && await ask({ title: `${verb} ${noun} ${name}?`, text: warning, yes: `${verb} ${noun}`, danger: true }) === null) return;
    say('Working…');
    await act(post ? 'POST' : 'DELETE', `/v1/${collection}/${id}${post ? `/${post}` : ''}`, null, `${done} ${noun} ${name}`);
    read = poll();
  };
  const row = (item) => {
    const applies = (action) => Boolean(action) && mayChange(item) && (action.when?.(item) ?? true);
    return h('tr', { key: item.id }, h('th', { scope: 'row' }, item.name),
      Object.values(columns).map((cell) => h('td', {}, cell(item))),
      h('td', {}, h('div', { class: 'buttons' },
        applies(edit) && pageButton(`${home}/${item.id}`, 'Edit', { class: 'button', 'aria-label': `Edit ${noun} ${item.name}` }),
        actions.filter(applies).map((action) => button(action.verb, () => run(action, item), { 'aria-label': `${action.verb} ${noun} ${item.name}` })))));
  };
  return {
    title,
    about,
    action: () => pageButton(`${home}/new`, `New ${noun}`),
    render() {
      const { value, failure } = read();
      items = value ?? items;
      if (!items) return pending(failure);
      const shown = byName(items).filter(isListed);
      return [shown.length ? table(['Name', ...Object.keys(columns), ''], shown.map(row), []) : h('p', { class: 'empty' }, `No ${collection.replace('-', ' ')} yet.`), failure && failed(failure), more?.(shown)];
    },
  };
}

/** @type {(resource: Resource, home: string) => Panel} */
function createPanel({ collection, noun, create: { fields, initial, inProject, request = (body) => body, result } }, home) {
  const values = initial?.() ?? {}, view = {}, leave = returnTo(home);
  let created = null;
  const submit = async () => {
    const body = request({ name: inProject ? storedName(values) : values.name, ...bodyOf(fields(values), values) });
    const response = await send('POST', `/v1/${collection}`, body);
    report(response, `Created ${noun} ${body.name}`);
    if (response.object && result?.(response.object)) created = response.object;
    else leave();
  };
  return {
    title: `New ${noun}`,
    render: () => (created ? [result(created), pageButton(home, 'Done')]
      : form(view, `Create ${noun}`, submit, inProject ? projectNameEntry(values) : nameEntry(values), controls(fields(values), values))),
  };
}

/** The form of the object at `path`. @type {(path: string, noun: string, edit: Edit, mayChange: Resource['mayChange'], saved?: () => void) => Panel} */
export function editPanel(path, noun, { fields, save, read = (item) => item, about }, mayChange, saved) {
  const view = {};
  let opened = null, values = {};
  const open = (item) => {
    opened = read(item);
    values = valuesOf(fields({}, opened), opened);
  };
  get(`${path}?stale=true`).then(open, (failure) => (view.failure = failure)).then(changed);
  const submit = async () => {
    const current = read(await get(path)), changes = changesOf(fields(values, opened), values, opened, current);
    if (!Object.keys(changes).length) return say('No changes to save');
    const response = await save(path, changes, current);
    if (response.object) open(response.object);
    report(response, `Updated ${noun} ${opened.name}`);
    saved?.();
  };
  return {
    get title() {
      return `Edit ${noun} ${opened?.name ?? ''}`;
    },
    about,
    render() {
      if (!opened) return pending(view.failure);
      const shown = controls(fields(values, opened), values);
      return mayChange(opened) ? form(view, 'Save', submit, shown) : h('fieldset', { class: 'read-only', disabled: true }, shown);
    },
  };
}

/** `id` selects a form: it is `new`, or that of an object. @type {(resource: Resource) => (home: string, id?: string) => Panel} */
export const panels = (resource) => (home, id) => {
  const { collection, noun, edit, mayChange } = resource;
  if (id === 'new') return createPanel(resource, home);
  return id && edit ? editPanel(`/v1/${collection}/${id}`, noun, edit, mayChange, returnTo(home)) : listPanel(resource, home);
};
