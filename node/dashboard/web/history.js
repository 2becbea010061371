// Charts of the last hour of a node's or a VM's load.

import { h } from './dom.js';
import { bytes, cpus, rate, timeOfDay } from './format.js';
import { plot, roundUp } from './plot.js';
import { changed, db, poller } from './store.js';

const HOUR_MS = 3_600_000;
/** A sample does not describe times that are further from it than this. */
const NEAR_MS = 30_000;
const CHARTS = [
  ['CPU', cpus, { cpu_permille: 'Usage', cpu_wait_permille: 'CPU wait' }],
  ['Memory', bytes, { memory_bytes: 'In use' }],
  ['Disk', rate, { read_bytes_per_second: 'Read', written_bytes_per_second: 'Write' }],
  ['Network', rate, { received_bytes_per_second: 'Received', sent_bytes_per_second: 'Sent' }],
];
const STYLES = ['send', 'write'];

const median = (values) => values.sort((a, b) => a - b)[(values.length - 1) >> 1] ?? 0;

/** Numbers the runs of samples without a gap. The interval can change, so a gap is measured against those around it. */
function withRuns(samples) {
  const steps = samples.slice(1).map((sample, n) => Date.parse(sample.at) - Date.parse(samples[n].at));
  // Intervals are at most 10 s, unless the node has merged samples to stay within 360.
  const longest = samples.length > 180 ? 120_000 : 15_000;
  let run = 0;
  return samples.map((sample, n) => {
    const usual = Math.max(median(steps.slice(Math.max(0, n - 6), Math.max(0, n - 1))), median(steps.slice(n, n + 5))) || longest;
    if (steps[n - 1] > Math.min(longest, 2.5 * usual + 1000)) run += 1;
    return { ...sample, run };
  });
}

function axisEnd(most, format) {
  if (format === cpus) return roundUp(Math.max(most, 100));
  const unit = 1024 ** Math.max(1, Math.floor(Math.log2(most) / 10));
  return roundUp(Math.max(1, most / unit)) * unit;
}

/** Returns a function that renders the charts of the node or VM at `path()`. */
export function loadCharts(path) {
  const read = poller(() => `${path()}/history`, 10_000, ({ samples }) => withRuns(samples));
  let cursor = null;
  const onpoint = (at) => {
    cursor = at;
    changed();
  };

  function chart([title, format, names], points, shown) {
    const series = Object.entries(names).map(([key, name]) => ({ key, name, values: points.map((point) => point[key]) }));
    const end = axisEnd(Math.max(...series.flatMap(({ values }) => values)), format);
    const summary = ({ name, values }) => `${name}: average ${format(Math.round(values.reduce((a, b) => a + b) / values.length))}, peak ${format(Math.max(...values))}. `;
    return h('div', {}, plot({
      id: title, title, points, until: HOUR_MS, cursor, onpoint, y: (value) => value / end,
      told: series.map(({ key, name }, n) => h('b', { class: STYLES[n] }, h('i'), `${name} ${shown ? format(shown[key]) : '–'}`)),
      lines: series.map(({ key }, n) => ({ of: (point) => point[key], class: STYLES[n] })),
      marks: [end, end / 2, 0].map((value) => ({ value, text: format(value) })),
    }), h('p', { class: 'axis', 'aria-hidden': 'true' }, ['60 min ago', '30 min ago', 'now'].map((text) => h('span', {}, text))),
    h('p', { class: 'sr' }, series.map(summary)));
  }

  return (note) => {
    const { value, failure } = read();
    const start = db.now() - HOUR_MS;
    const points = (value ?? []).map((sample) => ({ ...sample, at_ms: Math.min(HOUR_MS, Date.parse(sample.at) - start) })).filter((point) => point.at_ms >= 0);
    const at = cursor ?? HOUR_MS;
    const shown = points.findLast((point) => point.at_ms <= at && point.at_ms > at - NEAR_MS);
    const status = failure?.status === 404 ? 'This daemon version does not record load history.'
      : failure ? `Cannot read the load history: ${failure.message}` : !value ? 'Loading…' : points.length ? note : 'No samples in the last hour.';
    return h('section', { key: 'history', class: 'history', 'aria-labelledby': 'history' },
      h('h2', { id: 'history' }, 'Last hour', cursor === null ? null : h('small', {}, ` at ${timeOfDay(start + cursor)}`)),
      h('p', { class: 'quiet' }, status),
      points.length ? h('div', { class: 'charts' }, CHARTS.map((one) => chart(one, points, shown))) : null);
  };
}
