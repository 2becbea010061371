// @ts-check
// One dialog for an action on VMs: its confirmation, then its progress, then its result.

import { may } from '../access.js';
import { h, morph } from '../dom.js';
import { form } from '../form.js';
import { count } from '../format.js';
import { changed, subscribe } from '../store.js';
import { bar, button, failed, icon, link, sentence } from '../ui.js';
import { runAll } from './run.js';

/** @typedef {import('./run.js').Item} Item */

/** For each cause, the result has the details of so many VMs, and the names of the others. */
const MAX_DETAILED = 20;

/** Beyond this, a line may break inside a name, because an element for each would make the dialog slow. */
const MAX_UNBROKEN = 200;

/** @type {(items: Item[]) => unknown} */
const names = (items) => (items.length > MAX_UNBROKEN ? items.map(({ vm }) => vm.name).join(', ') : items.map(({ vm }, n) => [n ? ', ' : '', h('span', { class: 'name' }, vm.name)]));

/** @type {(items: Item[]) => unknown} */
function failures(items) {
  const rest = Map.groupBy(items.slice(MAX_DETAILED), ({ vm, failure }) => failure?.message.replace(`VM ${vm.name} `, 'the VM '));
  return [
    items.slice(0, MAX_DETAILED).map(({ vm, failure }) => h('li', { key: vm.id }, link('guest', vm), failed(failure, [{ kind: 'guest', id: vm.id }]))),
    [...rest].map(([message, some]) => h('li', {}, names(some), failed({ message }))),
  ];
}

/** @type {(items: Item[]) => unknown} */
const remarks = (items) => [...Map.groupBy(items.filter((item) => item.remark), (item) => item.remark)].map(([remark, some]) =>
  h('li', {}, names(some), h('p', {}, icon('warn'), ' ', sentence(remark))));

/** @type {(event: Event) => void} */
const warnBeforeLeaving = (event) => event.preventDefault();

/** @type {(action: import('./actions.js').Action, vms: import('./actions.js').Guest[]) => void} */
export function openAction(action, vms) {
  const title = action.title(vms.length === 1 ? vms[0].name : count(vms.length, 'VM'));
  /** @type {Item[]} */
  const items = vms.map((vm) => ({ vm, state: 'queued' }));
  /** @type {import('./actions.js').Values} */
  const values = {};
  const view = {}, effect = action.effect(vms);
  /** @type {'confirming' | 'running' | 'ended'} */
  let phase = 'confirming';
  /** @type {(...states: Item['state'][]) => Item[]} */
  const having = (...states) => items.filter((item) => states.includes(item.state));

  /** @type {(some: Item[], force?: boolean) => Promise<void>} */
  async function run(some, force = false) {
    const leaving = new AbortController();
    for (const item of some) item.state = 'queued';
    phase = 'running';
    addEventListener('beforeunload', warnBeforeLeaving, { signal: leaving.signal });
    changed();
    await runAll(action, some, { ...values }, force);
    leaving.abort();
    phase = 'ended';
    // The user has hidden the progress, and must still see the result.
    if (!dialog.open) show();
    changed();
  }

  function confirmation() {
    const submit = () => {
      action.validate?.(values);
      run(items);
    };
    const content = form(view, title, submit, action.fields?.(values)), yes = content.querySelector('button.primary');
    yes.before(button('Cancel', () => dialog.close(), { autofocus: !action.fields }));
    if (action.isDangerous) yes.className = 'danger';
    return [h('h2', { id: 'bulk' }, `${title}?`), h('p', {}, effect),
      vms.length > 1 ? h('p', { class: 'names', tabindex: 0, role: 'group', 'aria-label': 'Selected VMs' }, names(items)) : null, content];
  }

  function progress() {
    const queued = having('queued'), ended = items.length - having('queued', 'running').length, text = `${ended} of ${items.length} finished`;
    const skip = () => {
      for (const item of having('queued')) item.state = 'skipped';
      changed();
    };
    return [h('h2', { id: 'bulk' }, title), bar(ended / items.length, text), h('p', { role: 'status' }, text, having('failed').length ? `, ${having('failed').length} failed` : ''),
      h('p', {}, 'Keep this tab open: it sends the requests, and shows the result.'),
      h('div', { class: 'buttons' }, button('Hide', () => dialog.close()), queued.length ? button('Skip the rest', skip) : null)];
  }

  function result() {
    const bad = having('failed'), unfinished = having('failed', 'skipped'), lackReserve = bad.filter(({ failure }) => failure?.name === 'NoRoomForNodeLoss');
    /** @type {Array<[Item['state'], string | undefined]>} */
    const words = [['done', action.done], ['already', action.already], ['failed', 'failed'], ['skipped', 'skipped']];
    const summary = words.filter(([state]) => having(state).length).map(([state, word]) => `${having(state).length.toLocaleString('en')} ${word}`).join(', ');
    const hasDetails = bad.length || items.some((item) => item.remark);
    return [h('h2', { id: 'bulk' }, title), h('p', { class: 'summary', role: 'status' }, icon(unfinished.length ? 'bad' : 'ok'), ' ', sentence(summary)),
      hasDetails ? h('ul', { class: 'results', tabindex: 0, 'aria-label': 'Failures and warnings' }, failures(bad), remarks(items)) : null,
      h('div', { class: 'buttons' },
        lackReserve.length && may('operator') ? button('Use failover capacity', () => run(lackReserve, true), { class: 'danger', title: 'If a node fails, some VMs may not restart' }) : null,
        unfinished.length ? button(`Retry ${count(unfinished.length, 'VM')}`, () => run(unfinished)) : null,
        button('Close', () => dialog.close(), { class: 'primary', autofocus: true }))];
  }

  const content = () => h('div', { key: phase }, { confirming: confirmation, running: progress, ended: result }[phase]());
  let unsubscribe = () => false;
  const dialog = h('dialog', {
    class: 'bulk', 'aria-labelledby': 'bulk',
    onclick: (/** @type {{target: Element}} */ { target }) => target.closest('a') && dialog.close(),
    onclose() {
      // The result may have opened it again before this event.
      if (dialog.open) return;
      unsubscribe();
      dialog.remove();
    },
  });

  function draw() {
    const before = dialog.firstChild;
    if (morph(before, content()) !== before) dialog.querySelector('[autofocus], button').focus();
  }

  function show() {
    unsubscribe();
    unsubscribe = subscribe(draw);
    dialog.replaceChildren(content());
    document.body.append(dialog);
    dialog.showModal();
  }
  show();
}
