// @ts-check
// Charts of the history of a node's or a VM's load, and of a pool's space.

import { h } from './dom.js';
import { bytes, count, cpus, rate } from './format.js';
import { plot, roundUp } from './plot.js';
import { changed } from './store.js';
import { rangePoller, selectedTime, timePicker, timeText, zoomTo } from './time-range.js';

/** @typedef {Record<string, any>} Sample */
/** @typedef {[title: string, format: (value: number) => string, names: Record<string, string>]} Chart */
/** @typedef {{samples: Sample[], step_seconds?: number, marks?: {at: string, kind: string}[], incomplete?: boolean}} History */

/** @type {Chart[]} */
const LOAD_CHARTS = [
  ['CPU', cpus, { cpu_permille: 'Usage', cpu_wait_permille: 'CPU wait' }],
  ['Memory', bytes, { memory_bytes: 'In use' }],
  ['Disk', rate, { read_bytes_per_second: 'Read', written_bytes_per_second: 'Write' }],
  ['Network', rate, { received_bytes_per_second: 'Received', sent_bytes_per_second: 'Sent' }],
];
const STYLES = ['send', 'write'];
const MARKS = ['migration', 'failover', 'backup'];
/** With more marks, their letters would overlap. */
const MAX_LETTERS = 40;
export const INCOMPLETE = 'Samples may be missing, because their files were damaged, deleted or out of space, or nodes that store them did not respond.';

/** @type {(most: number, format: Chart[1]) => number} */
function axisEnd(most, format) {
  if (format === cpus) return roundUp(Math.max(most, 100));
  const unit = 1024 ** Math.max(1, Math.floor(Math.log2(most) / 10));
  return roundUp(Math.max(1, most / unit)) * unit;
}

/** The time that is pointed at, from the beginning of the range. @type {number | null} */
let cursor = null;
/** @type {(at: number | null) => void} */
const onpoint = (at) => {
  cursor = at;
  changed();
};

/** The samples in the selected time. Those of a `run` have no gap between them. @type {(history: History) => Sample[]} */
function pointsOf({ samples, step_seconds = 20 }) {
  const { from, to } = selectedTime();
  let run = 0;
  return samples.map((sample, n) => {
    if (n && Date.parse(sample.at) - Date.parse(samples[n - 1].at) > step_seconds * 2500) run += 1;
    return { ...sample, run, at_ms: Math.min(to, Date.parse(sample.at)) - from };
  }).filter((point) => point.at_ms >= 0);
}

/** @type {(chart: Chart, history: History, points: Sample[]) => Node} */
function chart([title, format, names], { step_seconds = 20, marks = [] }, points) {
  const { from, to } = selectedTime(), at = cursor ?? to - from;
  // A sample describes the step before its time.
  const shown = points.find((point) => point.at_ms >= at && point.at_ms < at + step_seconds * 1000)
    ?? points.findLast((point) => point.at_ms <= at && point.at_ms > at - step_seconds * 1500);
  const series = Object.entries(names).map(([key, name]) => ({ key, name, values: points.map((point) => point[key]) }));
  const end = axisEnd(Math.max(...series.flatMap(({ values }) => values)), format);
  const summaries = series.map(({ name, values }) => `${name}: average ${format(Math.round(values.reduce((a, b) => a + b) / values.length))}, peak ${format(Math.max(...values))}. `);
  const events = marks.map((mark) => ({ at_ms: Math.min(to, Date.parse(mark.at)) - from, text: marks.length > MAX_LETTERS ? '' : mark.kind[0].toUpperCase() }));
  return h('div', { key: title, ondblclick: () => zoomTo(from + at) }, plot({
    id: title, title, points, until: to - from, cursor, onpoint, y: (/** @type {number} */ value) => value / end,
    told: series.map(({ key, name }, n) => h('b', { class: STYLES[n] }, h('i'), `${name} ${shown ? format(shown[key]) : '–'}`)),
    lines: series.map(({ key }, n) => ({ of: (/** @type {Sample} */ point) => point[key], class: STYLES[n] })),
    marks: [end, end / 2, 0].map((value) => ({ value, text: format(value) })),
    events: events.filter((event) => event.at_ms >= 0),
  }), h('p', { class: 'axis', 'aria-hidden': 'true' }, [from, to].map((time) => h('span', {}, timeText(time)))),
  h('p', { class: 'sr' }, summaries));
}

/** @type {(latest: {value: any, failure: any}, charts: Node[], notes: (string | undefined)[]) => Node} */
function section({ value, failure }, charts, notes) {
  const status = failure?.status === 404 ? 'This daemon version does not record this history.'
    : failure ? `Cannot read the history: ${failure.message}` : !value ? 'Loading…'
      : [...(charts.length ? notes : ['No samples in this time.']), value.incomplete && INCOMPLETE].filter(Boolean).join(' ');
  return h('section', { key: 'history', class: 'history', 'aria-labelledby': 'history' },
    h('h2', { id: 'history' }, 'History', cursor === null ? null : h('small', {}, ` at ${timeText(selectedTime().from + cursor)}`)),
    timePicker(), h('p', { class: 'quiet' }, status), charts.length ? h('div', { class: 'charts' }, charts) : null);
}

/** Returns a function that renders the charts of the node or VM at `path()`. @type {(path: () => string) => (note?: string) => Node} */
export function loadCharts(path) {
  const read = rangePoller(() => `${path()}/history`);
  cursor = null;
  return (note) => {
    /** @type {History} */
    const history = read().value ?? { samples: [] };
    const points = pointsOf(history);
    const kinds = MARKS.map((kind) => ({ kind, marks: history.marks?.filter((mark) => mark.kind === kind) ?? [] })).filter(({ marks }) => marks.length);
    const legend = kinds.map(({ kind, marks }) => `${kind[0].toUpperCase()}: ${kind} (${count(marks.length, 'mark')}, last at ${timeText(Date.parse(marks[marks.length - 1].at))}).`);
    return section(read(), points.length ? LOAD_CHARTS.map((one) => chart(one, history, points)) : [], [note, ...legend, 'Double-click a chart to zoom in.']);
  };
}

/** Returns a function that renders the space of pools on each node. @type {() => (pools: {id: string, name: string}[]) => Node | null} */
export function spaceCharts() {
  /** @type {Map<string, ReturnType<typeof rangePoller>>} */
  const readers = new Map();
  cursor = null;
  return (pools) => {
    const all = pools.map(({ id, name }) => {
      const read = readers.get(id) ?? rangePoller(() => `/v1/pools/${id}/history`);
      readers.set(id, read);
      return { name, ...read() };
    });
    const charts = all.flatMap(({ name, value }) => (value?.nodes ?? []).map((/** @type {Sample} */ { node, samples }) => {
      const history = { samples, step_seconds: value.step_seconds }, points = pointsOf(history);
      return points.length && chart([`${name} on ${node.name}`, bytes, { used_bytes: 'Used', total_bytes: 'Size' }], history, points);
    }));
    return all.length ? section(all.find((one) => one.failure || one.value?.incomplete) ?? all[0], charts.filter(Boolean), []) : null;
  };
}
