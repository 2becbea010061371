// What happened and who did it, and the tasks in progress.

import { may } from '../access.js';
import { advice } from '../advice.js';
import { h } from '../dom.js';
import { ago, dayOf, span, timeOfDay } from '../format.js';
import { entryText, fold } from '../event-log.js';
import { cancelPath, drainProgress, recordOf, unfinished } from '../operation.js';
import { changed, db } from '../store.js';
import { act, bar, button, icon, isInPlace, to } from '../ui.js';
import { moving, since, why } from './overview.js';

const TONES = {
  'node-lost': 'bad', failed: 'bad', 'failed-over': 'warn', 'migration-aborted': 'warn', 'node-ready': 'ok', 'migration-completed': 'ok', started: 'ok',
  'migration-prepared': 'move', 'migration-window-open': 'move', operation: 'move', stopped: 'off',
};
const KINDS = [['', 'All'], ['guest', 'VMs'], ['migration', 'Migrations'], ['node', 'Nodes'], ['person', 'User actions']];
const isPerson = (actor) => /^(client |identity |uid |root)/.test(actor);

function where(object) {
  const found = { guest: db.guests, node: db.nodes, migration: db.migrations }[object.kind]?.get(object.id);
  if (found) return object.kind === 'migration' ? to.move(found) : to[object.kind](found);
  if (object.kind === 'volume' || object.kind === 'image') return '#/volumes';
  if (object.kind === 'rule') return '#/rules';
  if (['job', 'backup-target', 'backup-schedule'].includes(object.kind)) return '#/backups';
  if (object.kind === 'rebalance') return db.rebalances.get(object.id)?.ended ? '#/moves' : '#/';
  const drain = object.kind === 'operation' && db.operations.get(object.id);
  return drain ? `${to.node(drain.node)}/drain` : null;
}

function tasks() {
  const drains = unfinished('operations');
  const moves = moving();
  if (!drains.length && !moves.length) return h('p', { class: 'empty' }, 'No migrations or drains in progress.');
  return h('ul', { class: 'tasks' },
    drains.map((drain) => {
      const { share, text } = drainProgress(drain);
      return h('li', { key: drain.id }, icon('move'), h('div', {}, h('a', { href: `${to.node(drain.node)}/drain` }, `Drain of ${drain.node.name}`), h('small', {}, `${text}, started ${ago(since(drain.created))}`)),
        bar(share, text), recordOf('operations', drain).cancelable && button('Abort', () => act('POST', cancelPath('operations', drain.id), null, `Aborted the drain; ${drain.node.name} stays cordoned`), { 'aria-label': `Abort the drain of ${drain.node.name}` }));
    }),
    moves.map((move) => h('li', { key: move.id }, icon('move'), h('div', {}, h('a', { href: to.move(move) }, `${move.guest.name} ${isInPlace(move) ? 'on' : 'to'} ${move.target.name}`), h('small', {}, `${why(move)}, ${span(since(move.created))} elapsed`)),
      h('span', {}), recordOf('migrations', move).cancelable && button('Cancel', () => act('POST', cancelPath('migrations', move.id), null, `Canceled the migration of ${move.guest.name}`), { 'aria-label': `Cancel the migration of ${move.guest.name}` }))));
}

export default function events() {
  const view = { q: '', kind: '', most: 200 };
  const fits = (event) => {
    if (view.kind === 'person' ? !isPerson(event.actor) : view.kind && event.object.kind.replace('rebalance', 'migration') !== view.kind) return false;
    return !view.q || `${event.message} ${event.actor}`.toLowerCase().includes(view.q);
  };
  return {
    title: 'Events',
    render() {
      const entries = fold(db.events.filter(fits)).slice(0, view.most);
      const days = Map.groupBy(entries, (entry) => dayOf(Date.parse(entry.event.at)));
      return h('div', { class: 'page events' },
        h('header', { class: 'tools' }, h('h1', { tabindex: -1 }, 'Events'),
          h('input', { type: 'search', value: view.q, placeholder: 'Filter by name or user', 'aria-label': 'Filter events', autocomplete: 'off', spellcheck: 'false', oninput: (event) => {
            view.q = event.target.value.toLowerCase();
            changed();
          } }),
          h('div', { class: 'choice', role: 'group', 'aria-label': 'Event type' }, KINDS.filter(([kind]) => kind !== 'node' || may('viewer')).map(([kind, text]) => h('button', { type: 'button', 'aria-pressed': view.kind === kind ? 'true' : 'false', onclick: () => {
            view.kind = kind;
            changed();
          } }, text)))),
        h('div', { class: 'columns' },
          h('div', {}, entries.length ? [...days].map(([day, some]) => h('section', { key: day, class: 'day', 'aria-label': day }, h('h2', {}, day), h('ol', {}, some.map(row)))) : h('p', { class: 'empty' }, 'No matching events.'),
            entries.length === view.most ? button('Show older events', () => {
              view.most += 400;
              changed();
            }) : null),
          h('section', { class: 'aside first', 'aria-labelledby': 'tasks' }, h('h2', { id: 'tasks' }, 'In progress'), tasks())));
    },
  };
}

/** A suggestion at the end of the text stays outside the link, because it may have links of its own. */
function row(entry) {
  const { first, event } = entry;
  const href = where(event.object), [, fact, rest] = /^(.*?)(;[^;]*`.*)?$/s.exec(entryText(entry));
  return h('li', { key: `${first.revision}${first.message}` },
    h('time', { datetime: event.at, title: `${event.at}, revision ${event.revision}` }, timeOfDay(Date.parse(event.at))),
    icon(TONES[event.event] ?? 'off'), h('span', { class: 'what' }, href && entry.steps[0].event !== 'failed-over' ? h('a', { href }, fact) : fact, rest && advice(rest, [event.object])),
    h('span', { class: `actor ${isPerson(first.actor) ? 'person' : ''}` }, first.actor));
}
