// @ts-check
// Activity: which VMs and nodes were busy at some time.

import { isSelected } from '../access.js';
import { h } from '../dom.js';
import { bytes, count, cpus, rate } from '../format.js';
import { INCOMPLETE } from '../history.js';
import { changed } from '../store.js';
import { rangePoller, timePicker, timeText } from '../time-range.js';
import { button, failed, link } from '../ui.js';

/** @typedef {{object: {id: string, name: string}, average: Record<string, number>}} Load */

/** @type {[title: string, format: (value: number) => string, fields: string[]][]} */
const COLUMNS = [
  ['CPU', cpus, ['cpu_permille']],
  ['CPU wait', cpus, ['cpu_wait_permille']],
  ['Memory', bytes, ['memory_bytes']],
  ['Disk', rate, ['read_bytes_per_second', 'written_bytes_per_second']],
  ['Network', rate, ['received_bytes_per_second', 'sent_bytes_per_second']],
];
const MAX_ROWS = 50;

/** @type {(load: Load, fields: string[]) => number} */
const sum = (load, fields) => fields.reduce((total, field) => total + load.average[field], 0);

/** @type {() => {title: string, render: () => Node}} */
export default function busiest() {
  const read = rangePoller(() => '/v1/history');
  let order = COLUMNS[0];
  /** @type {(column: typeof order) => Node} */
  const header = (column) => h('th', { scope: 'col', class: 'n', 'aria-sort': column === order ? 'descending' : 'none' }, button(column[0], () => {
    order = column;
    changed();
  }));

  /** @type {(noun: string, kind: string, all: Load[]) => Node | null} */
  function ranking(noun, kind, all) {
    const rows = all.toSorted((one, other) => sum(other, order[2]) - sum(one, order[2])).slice(0, MAX_ROWS).map((load) => h('tr', { key: load.object.id },
      h('th', { scope: 'row' }, link(kind, load.object)), COLUMNS.map(([, format, fields]) => h('td', { class: 'n' }, format(sum(load, fields))))));
    return rows.length ? h('section', { key: kind, class: 'ranking', 'aria-labelledby': kind },
      h('h2', { id: kind }, all.length > MAX_ROWS ? `The first ${MAX_ROWS} of ${count(all.length, noun)}` : count(all.length, noun)),
      h('div', { class: 'scroll' }, h('table', { class: 'plain' },
        h('thead', {}, h('tr', {}, h('th', { scope: 'col' }, 'Name'), COLUMNS.map(header))), h('tbody', {}, rows)))) : null;
  }

  return {
    title: 'Activity',
    render() {
      const { value, failure } = read();
      const status = value && `${value.guests.length + value.nodes.length ? 'Averages' : 'No samples'} from ${timeText(Date.parse(value.from))} to ${timeText(Date.parse(value.to))}. ${value.incomplete ? INCOMPLETE : ''}`;
      return h('div', { class: 'page' },
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, 'Activity'), h('p', {}, 'What was busy, up to a year ago. A name opens its charts for the same time.'))),
        timePicker(),
        failure ? failed(failure) : h('p', { class: 'quiet', role: 'status' }, status ?? 'Loading…'),
        value && [ranking('VM', 'guest', value.guests.filter((/** @type {Load} */ load) => isSelected(load.object))), ranking('node', 'node', value.nodes)]);
    },
  };
}
