// Rebalancing: suggestions, progress and results.

import { may } from './access.js';
import { h } from './dom.js';
import { ago, bytes, count, cpus, span } from './format.js';
import { cancelPath, recordOf, unfinished } from './operation.js';
import { changed, db, learn, poller } from './store.js';
import { act, bar, button, link, sentence } from './ui.js';

// A plan polls every node, so the interval also holds across visits to the overview.
const readPlan = poller('/v1/cluster/rebalance', 30_000);
const STATES = { waiting: 'Waiting', migrating: 'Migrating', migrated: 'Migrated', failed: 'Failed' };
const OUTCOMES = { succeeded: 'completed', failed: 'failed', canceled: 'aborted' };
const SHOWN_RESULTS = 5;
let applying = false;

const EXPECTED = ['Expected gain', (move) => cpus(move.expected_gain_permille)];
const ACTUAL = ['Actual gain', (move) => (move.actual_gain_permille === undefined ? 'not measured' : cpus(move.actual_gain_permille))];
const COST = ['Cost', ({ bytes: size, forecast }) => `${bytes(size)}${forecast ? `, about ${span(forecast.total_ms)}, ${span(forecast.blackout_ms)} of downtime` : ''}`];
const stateColumn = (ended) => ['State', ({ state, error }) => (error ? h('span', { class: 'bad' }, `Failed: ${error}`) : ended && state === 'waiting' ? 'Not started' : STATES[state])];

function table(label, moves, ...more) {
  const columns = [['Source', (move) => link('node', move.source)], ['Target', (move) => link('node', move.target)], ['Reason', (move) => move.detail || move.reason], ...more];
  return h('div', { class: 'scroll', tabindex: 0, role: 'group', 'aria-label': label }, h('table', { class: 'plain moves', role: 'table' },
    h('thead', {}, h('tr', {}, [['VM'], ...columns].map(([title]) => h('th', { scope: 'col' }, title)))),
    h('tbody', {}, moves.map((move) => h('tr', { key: move.guest.id, role: 'row' }, h('th', { scope: 'row', role: 'rowheader' }, link('guest', move.guest)),
      columns.map(([title, cell]) => h('td', { role: 'cell', 'data-t': `${title}: ` }, cell(move))))))));
}

const panel = (title, text, buttons, ...content) => h('section', { key: 'rebalance', class: 'rebalance', 'aria-labelledby': 'rebalance' },
  h('header', { class: 'title' }, h('div', {}, h('h2', { id: 'rebalance' }, title), h('p', {}, text)), h('div', { class: 'buttons' }, may('operator') && buttons)), content);

async function apply(shown) {
  applying = true;
  changed();
  const moves = shown.map(({ guest, source, target, reason, detail, expected_gain_permille }) => ({ guest: guest.id, source: source.id, target: target.id, reason, detail, expected_gain_permille }));
  const started = await act('POST', '/v1/rebalances', { moves }, 'Started rebalancing');
  // The stream may already have delivered a newer state.
  if (!db.rebalances.has(started?.id)) learn('rebalances', started);
  applying = false;
  changed();
}

function progress(one) {
  const inState = (state) => one.moves.filter((move) => move.state === state).length;
  const { phase, percent, cancelable } = recordOf('rebalances', one);
  const failed = inState('failed'), paused = phase === 'paused';
  const text = `${inState('migrated')} of ${count(one.moves.length, 'VM')} migrated${failed ? `, ${failed} failed` : ''}`;
  const control = (verb, path = `/v1/rebalances/${one.id}/${verb.toLowerCase()}`) => button(verb, () => act('POST', path), { title: 'Migrations in progress continue' });
  return panel(paused ? 'Rebalancing is paused' : 'Rebalancing in progress', `${text}.${one.automatic ? ' Started automatically.' : ''}`, [control(paused ? 'Resume' : 'Pause'), cancelable && control('Abort', cancelPath('rebalances', one.id))],
    bar(percent === undefined ? (inState('migrated') + failed) / one.moves.length : percent / 100, text), table('Migrations', one.moves, EXPECTED, stateColumn(false)));
}

/** The unfinished rebalance, or else the suggested migrations, or nothing. */
export function rebalancing() {
  const [active] = unfinished('rebalances');
  if (active) return progress(active);
  if ((db.settings.rebalance ?? 'off') === 'off') return null;
  const { value: plan, failure } = readPlan();
  // A VM may have migrated or stopped since the plan was read.
  const moves = plan?.moves.filter((move) => {
    const guest = db.guests.get(move.guest.id);
    return guest?.node?.id === move.source.id && !guest.moving;
  });
  if (failure || !moves?.length) return null;
  return panel('Rebalancing suggestions', 'The gain is the reduction in CPU wait.', button('Apply', () => apply(moves), { class: 'primary', disabled: applying }),
    table('Migrations', moves, EXPECTED, COST), plan.notes.map((note) => h('p', { class: 'quiet' }, sentence(note))));
}

/** The latest finished rebalances. */
export function pastRebalances() {
  const ended = [...db.rebalances.values()].map((one) => ({ one, record: recordOf('rebalances', one) }))
    .filter(({ record }) => record.ended).sort((a, b) => (a.record.ended < b.record.ended ? 1 : -1)).slice(0, SHOWN_RESULTS);
  return ended.length ? panel('Recent rebalances', 'The gain is the reduction in CPU wait. It is measured one window after the rebalance, and includes changes in load.', null,
    ended.map(({ one, record }) => [
      h('h3', {}, one.name, h('small', {}, ` ${one.automatic ? 'automatic, ' : ''}${OUTCOMES[record.state]} ${ago(db.now() - Date.parse(record.ended))}`)),
      table(one.name, one.moves, stateColumn(true), EXPECTED, ACTUAL)])) : null;
}
