// A migration in progress, and its report.

import { may } from '../access.js';
import { advice } from '../advice.js';
import * as api from '../api.js';
import { h, s } from '../dom.js';
import { ago, bytes, percent, rate, span } from '../format.js';
import { plot, roundUp } from '../plot.js';
import { cancelPath, recordOf } from '../operation.js';
import { changed, db } from '../store.js';
import { act, bar, button, fact, failed, icon, isInPlace } from '../ui.js';
import { since, why } from './overview.js';

const PAGE = 4096;
/** What holds when the terms say nothing. */
const LIMIT_MS = 300;
const limitOf = (move) => move.terms.downtime_limit_ms ?? LIMIT_MS;

/** The current phase, in a sentence. The source's latest sample, `now`, has finer steps than the record's `phase`. */
function telling(phase, now, move) {
  const { source, target } = move;
  if (phase === 'resizing') return `The VM is on ${target.name}, and is being resized.`;
  if (isInPlace(move)) return `Moving the VM to a new process on ${source.name}.`;
  if (move.offline) return 'Copying the disks of the stopped VM.';
  if (now?.phase === 'copying-disks') return 'Copying the local disks while the VM keeps running. Memory is copied afterwards.';
  switch (phase === 'post-copy' && now?.phase !== 'recovering' ? phase : now?.phase) {
    case undefined: case 'preparing': return `${target.name} is preparing to receive the VM.`;
    case 'copying':
      if (now.throttle_percent) return `The dirty rate is close to the link bandwidth. The vCPUs are throttled by ${percent(now.throttle_percent / 100)} so that the migration can converge.`;
      if (now.round < 2) return `Copying all memory while the VM keeps running.${now.link_rate && db.usage.guests[move.guest.id]?.dirty_bytes_per_second > now.link_rate ? ' The dirty rate exceeds the link bandwidth, so the VM may be throttled.' : ''}`;
      return 'Resending dirty pages in rounds until few remain.';
    case 'opening-window': return 'Almost all memory has been copied. The handover can start at any moment.';
    case 'switching': return 'The VM is paused briefly for the handover.';
    case 'post-copy': return `The VM is running on ${target.name}. It depends on both nodes until post-copy has transferred the remaining memory.`;
    case 'recovering': return `The connection to ${target.name} was lost. Reconnecting.`;
    case 'unwinding': return `Resuming the VM on ${source.name}.`;
    default: return '';
  }
}

const PHASES = {
  'copying-disks': 'Copy disks', preparing: 'Prepare', copying: 'Pre-copy', 'opening-window': 'Announce handover', switching: 'Handover', 'handed-over': 'Resume on target',
  'post-copy': 'Post-copy', recovering: 'Reconnect', unwinding: 'Roll back', finished: 'Done',
};
const PARTS = [
  ['pause_ms', 'Pause', 'stopping vCPUs and devices'],
  ['last_pages_ms', 'Last pages', 'sending the remaining dirty pages'],
  ['state_ms', 'State', 'saving and restoring vCPU and device state'],
  ['wire_ms', 'Network', 'messages in transit'],
  ['resume_ms', 'Resume', 'resuming the VM on the target'],
];
const REASONS = {
  converging: 'converging', 'worth-another-round': 'another round reduces downtime', 'at-minimum': 'downtime is at its minimum',
  stalled: 'dirty rate matches the bandwidth', throttled: 'dirty rate too high, throttled', 'throttled-to-the-limit': 'throttled to the limit',
  'cannot-converge': 'cannot converge, needs post-copy', 'time-up': 'timed out',
};

/**
 * A reading with what can be told between two measurements: those come at the end of each round, and the first round
 * of a large guest takes a while.
 */
function reading(line, lines) {
  const last = lines.at(-1);
  const back = lines.findLast((one) => one.round === line.round && one.at_ms <= line.at_ms - 900) ?? lines.find((one) => one.round === line.round);
  const seconds = back ? (line.at_ms - back.at_ms) / 1000 : 0;
  const sends = line.link_rate || (seconds ? (line.sent_bytes - back.sent_bytes) / seconds : 0);
  const known = line.eta_ms !== null;
  const from = known && last?.eta_ms === line.eta_ms ? last.eta_from : line.at_ms;
  const pages = seconds ? (back.remaining_pages - line.remaining_pages) / seconds : 0;
  const rest = known ? Math.max(0, line.eta_ms - (line.at_ms - from)) : pages > 0 ? (line.remaining_pages / pages) * 1000 : null;
  return { ...line, link_rate: sends, eta_from: from, rest_ms: rest };
}

function doneIn(line) {
  if (!line || line.rest_ms === null) return '–';
  if (line.eta_late) return 'longer than estimated';
  return line.eta_ms === null ? `at least ${span(line.rest_ms)}` : line.rest_ms < 1000 ? 'under 1 s' : `about ${span(line.rest_ms)}`;
}

const warning = (text) => h('p', { class: 'note warn' }, h('span', {}, advice(text)));

export default function move([id]) {
  const view = { lines: [], receipt: null, failure: null, cursor: null };
  const stop = new AbortController();
  const find = () => db.migrations.get(id) ?? [...db.migrations.values()].find((one) => one.name === id);

  async function follow() {
    Object.assign(view, { lines: [], start: 0 });
    try {
      await api.watch(`/v1/migrations/${id}/progress?watch=true`, (line) => {
        // A disk copy can take hours, and the charts are about memory, so only its latest sample is kept.
        if (view.lines.at(-1)?.phase === 'copying-disks') view.start = view.lines.pop().at_ms;
        view.lines.push(reading(line.phase === 'copying-disks' ? line : { ...line, at_ms: line.at_ms - view.start }, view.lines));
        changed();
      }, stop.signal);
    } catch {
      if (!stop.signal.aborted && !find()?.ended) setTimeout(follow, 1000);
    }
    changed();
  }
  async function fetchReceipt() {
    if (view.receipt || view.asked) return;
    view.asked = true;
    view.receipt = await api.get(`/v1/migrations/${id}/receipt`).catch(() => null);
    changed();
  }

  function way(one, now) {
    const memory = db.guests.get(one.guest.id)?.memory_bytes;
    const done = one.phase === 'completed' ? 1 : now?.round > 1 ? 0.92 : now?.round ? 0.9 * (1 - (now.remaining_pages * PAGE) / (memory * 0.8)) : 0;
    const part = Math.max(0, Math.min(1, done)) * 100;
    return h('div', { class: `course ${one.phase}`, 'aria-hidden': 'true' }, h('span', {}, one.source.name),
      h('div', {}, h('i', { style: { width: `${part}%` } }), h('b', { style: { left: `${part}%` } }, one.guest.name)), h('span', {}, one.target.name));
  }

  const diskCopy = (now) => [
    h('dl', { class: 'facts strip' },
      fact('Disks copied', h('b', {}, percent(now.disk_percent / 100)), h('small', {}, `${span(now.at_ms)} elapsed`)),
      fact('Data sent', h('b', {}, bytes(now.sent_bytes)), h('small', {}, `${rate(now.link_rate)} on average`))),
    bar(now.disk_percent / 100, `${percent(now.disk_percent / 100)} of the disks copied`, 'big'),
  ];

  function figures(one) {
    const last = view.lines.at(-1), limit = limitOf(one);
    return h('dl', { class: 'facts strip' },
      fact('Time remaining', h('b', {}, doneIn(last)), h('small', {}, `${span(last?.at_ms ?? 0)} elapsed`)),
      fact('Data remaining', h('b', {}, bytes((last?.remaining_pages ?? 0) * PAGE)), h('small', {}, last?.round ? `in round ${last.round}` : 'not started')),
      fact('Estimated downtime', h('b', { class: last?.predicted_downtime_ms > limit ? 'warn' : '' }, span(last?.predicted_downtime_ms)), h('small', {}, last?.predicted_downtime_ms ? `limit: ${span(limit)}` : 'available after the first round')),
      fact('CPU throttle', h('b', {}, percent((last?.throttle_percent ?? 0) / 100)), h('small', {}, 'of vCPU time')));
  }

  /** What remains, both rates and the downtime, under one another over the same time. */
  function course(one, lines, end, memory) {
    if (!lines.length) return null;
    const at = view.cursor === null ? lines.at(-1) : lines.findLast((line) => line.at_ms <= view.cursor) ?? lines[0];
    const limit = limitOf(one);
    const until = one.ended ? end : roundUp(Math.max(8000, end));
    const most = roundUp(Math.max(...lines.map((line) => Math.max(line.link_rate, line.dirty_rate * PAGE)), 1) / 2 ** 20) * 2 ** 20;
    // Downtimes between 5 ms and a minute matter alike: a scale of decades.
    const decades = (ms) => (Math.log10(Math.max(ms, 5)) - Math.log10(5)) / (Math.log10(60_000) - Math.log10(5));
    const good = at.predicted_downtime_ms <= limit;
    const shared = { points: lines, until, cursor: view.cursor, onpoint: (cursor) => {
      view.cursor = cursor;
      changed();
    } };
    const left = (line) => line.remaining_pages * PAGE;
    return h('section', { class: 'plots', 'aria-label': 'Migration charts' },
      plot({ ...shared, id: 'left', title: `Data remaining in the round${view.cursor === null ? '' : `, at ${span(at.at_ms)}`}`, told: h('b', {}, bytes(left(at))),
        lines: [{ of: left, class: 'send', area: true }, { of: left, class: 'send' }], y: (value) => value / memory, marks: [{ value: memory, text: `total memory: ${bytes(memory)}`, class: 'faint' }] }),
      plot({ ...shared, id: 'rates', title: 'Transfer rate and dirty rate', told: [h('b', { class: 'send' }, 'transfer ', rate(at.link_rate)), at.dirty_rate ? h('b', { class: 'write' }, 'dirty ', rate(at.dirty_rate * PAGE)) : null, at.throttle_percent ? h('b', { class: 'slow' }, `throttle ${percent(at.throttle_percent / 100)}`) : null],
        lines: [{ of: (line) => (line.throttle_percent / 100) * most, class: 'slow', area: true, step: true }, { of: (line) => line.link_rate || null, class: 'send' }, { of: (line) => line.dirty_rate * PAGE || null, class: 'write' }],
        y: (value) => value / most, marks: [{ value: most, text: rate(most), class: 'faint' }] }),
      plot({ ...shared, id: 'downtime', title: 'Estimated downtime', told: h('b', { class: good ? 'ok' : 'warn' }, span(at.predicted_downtime_ms)),
        lines: [{ of: (line) => line.predicted_downtime_ms, class: 'send', step: true }], y: decades,
        marks: [{ value: limit, text: `limit: ${span(limit)}`, class: 'limit' }, { value: 10_000, text: span(10_000), class: 'faint' }] }),
      h('p', { class: 'axis', 'aria-hidden': 'true' }, [0, 0.25, 0.5, 0.75, 1].map((part) => h('span', {}, part ? span(until * part) : 'start'))));
  }

  /** The same readings from a receipt, whose rounds say all that is needed: a migration can be looked at long after. */
  const linesOf = ({ rounds }) => rounds.flatMap((round, n) => {
    const reading = { ...round, predicted_downtime_ms: rounds[n - 1]?.predicted_downtime_ms ?? null };
    return [{ ...reading, at_ms: round.began_ms, remaining_pages: round.pages }, { ...reading, at_ms: round.began_ms + round.duration_ms, remaining_pages: 0, predicted_downtime_ms: round.predicted_downtime_ms }];
  });

  function receipt(one) {
    const all = view.receipt;
    const downtime = all.blackout;
    const phases = all.phases.map((phase, n) => ({ ...phase, ms: (all.phases[n + 1]?.began_ms ?? all.total_ms) - phase.began_ms })).filter((one) => one.phase !== 'finished');
    const pauseAt = all.phases.find((one) => one.phase === 'switching')?.began_ms;
    const from = (pauseAt / all.total_ms) * 100, to = Math.min(100, from + (downtime?.total_ms / all.total_ms) * 100);
    const sent = Object.values(all.bytes).reduce((a, b) => a + b);
    return h('div', { class: 'receipt' },
      h('section', { 'aria-labelledby': 'time' }, h('h2', { id: 'time' }, 'Time by phase'),
        h('div', { class: 'phases' }, phases.map((one) => h('span', { class: one.phase, title: `${PHASES[one.phase] ?? one.phase}: ${span(one.ms)}`, style: { 'flex-grow': one.ms } }, one.ms / all.total_ms > 0.12 ? `${PHASES[one.phase]} ${span(one.ms)}` : ''))),
        downtime ? [
          s('svg', { class: 'lens', viewBox: '0 0 100 10', preserveAspectRatio: 'none', 'aria-hidden': 'true' }, s('path', { d: `M${from} 0H${Math.max(to, from + 0.15)}L100 10H0Z` })),
          h('div', { class: 'parts' }, PARTS.map(([key, name], n) => h('span', { class: `part${n}`, title: `${name}: ${span(downtime[key])}`, style: { 'flex-grow': downtime[key] } }))),
          h('table', { class: 'plain' }, h('caption', {}, h('b', {}, `Downtime: ${span(downtime.total_ms)}`), downtime.outside_ms ? ` (${span(downtime.outside_ms)} as seen from the network)` : ''),
            h('tbody', {}, PARTS.map(([key, name, text], n) => h('tr', {}, h('th', { scope: 'row' }, h('i', { class: `swatch part${n}` }), name), h('td', { class: 'n' }, span(downtime[key])), h('td', {}, text))))),
        ] : h('p', {}, 'The VM was never paused.')),
      isInPlace(one) ? null : h('section', { 'aria-labelledby': 'course' }, h('h2', { id: 'course' }, 'Progress'), course(one, linesOf(all), all.total_ms, all.memory_bytes)),
      isInPlace(one) ? all.warnings.map(warning) : h('section', { 'aria-labelledby': 'sent' }, h('h2', { id: 'sent' }, 'Data transferred'),
        h('p', {}, `Sent ${bytes(sent)} for ${bytes(all.memory_bytes)} of memory`, all.disk_bytes ? ` and ${bytes(all.disk_bytes)} of disks` : '', all.throttle_max_percent ? `. The VM was throttled by up to ${percent(all.throttle_max_percent / 100)}` : '', '.'),
        h('dl', { class: 'facts strip small' }, [['raw', 'Uncompressed'], ['zstd', 'Compressed'], ['delta', 'Deltas'], ['unchanged', 'Already on target'], ['references', 'References to disk'], ['zero', 'Zero pages'], ['disks', 'Disks']].filter(([key]) => key in all.bytes).map(([key, name]) => fact(name, bytes(all.bytes[key])))),
        h('div', { class: 'scroll', tabindex: 0, role: 'region', 'aria-label': 'Rounds' }, h('table', { class: 'plain rounds' },
          h('thead', {}, h('tr', {}, ['Round', 'Duration', 'Sent', 'Dirtied', 'Throttle', 'Estimated downtime', 'Outcome'].map((text, n) => h('th', { scope: 'col', class: n < 6 ? 'n' : '' }, text)))),
          h('tbody', {}, all.rounds.map((round) => h('tr', {}, h('th', { scope: 'row', class: 'n' }, round.round), h('td', { class: 'n' }, span(round.duration_ms)),
            h('td', { class: 'n' }, bytes(Object.values(round.bytes).reduce((a, b) => a + b))), h('td', { class: 'n' }, bytes(round.dirty_pages * PAGE)), h('td', { class: 'n' }, percent(round.throttle_percent / 100)),
            h('td', { class: 'n' }, span(round.predicted_downtime_ms)), h('td', {}, round.reason ? REASONS[round.reason] ?? round.reason : 'handover')))))),
        all.warnings.map(warning)));
  }

  let begun = false;
  return {
    title: 'Migration',
    close: () => stop.abort('left'),
    render() {
      const one = find();
      if (!one) return h('div', { class: 'empty' }, h('h1', { tabindex: -1 }, 'Migration not found'), h('p', {}, 'The cluster keeps only recent migrations. ', h('a', { href: '#/moves' }, 'All migrations')));
      this.title = `${one.guest.name} migration`;
      if (!one.ended && !begun) {
        begun = true;
        follow();
      }
      if (one.has_receipt && may('viewer')) fetchReceipt();
      const now = view.lines.at(-1);
      const record = recordOf('migrations', one);
      const took = record.ended && Date.parse(record.ended) - Date.parse(record.created);
      // The record does not say where the VM is: it also fails if the VM has migrated but cannot be resized.
      const place = record.ended && one.phase;
      const inPlace = isInPlace(one);
      const headline = inPlace ? `In-place upgrade of ${one.guest.name}` : { completed: `${one.guest.name} migrated to ${one.target.name}`, aborted: `${one.guest.name} stayed on ${one.source.name}` }[place] ?? `Migrating ${one.guest.name} to ${one.target.name}`;
      const downtime = view.receipt?.blackout?.total_ms;
      return h('div', { class: 'page move' },
        h('p', { class: 'up' }, h('a', { href: '#/moves' }, 'Migrations')),
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, headline),
          h('p', {}, record.state === 'succeeded' ? [icon('ok'), ` ${inPlace ? 'Upgraded on' : 'Migrated from'} ${one.source.name} in ${span(took)}${downtime ? ` with ${span(downtime)} of downtime` : ''}, ${ago(since(record.ended))}.`]
            : !record.ended ? telling(record.phase, now, one)
              : place === 'completed' ? 'The VM has migrated, but was not resized.' : `The migration ${record.state === 'canceled' ? 'was canceled' : 'failed'} after ${span(took)}.`),
          h('p', { class: 'quiet' }, `${why(one)}. `.replace(/^./, (c) => c.toUpperCase()), '')),
        !record.cancelable ? null : h('div', { class: 'buttons' }, button('Cancel migration', () => act('POST', cancelPath('migrations', one.id), null, `Canceled the migration of ${one.guest.name}`)))),
        inPlace ? null : way(one, now),
        record.failure ? failed(record.failure, [{ kind: 'guest', id: one.guest.id }]) : null,
        one.ended || inPlace ? (view.receipt ? receipt(one) : null)
          : now?.phase === 'copying-disks' ? diskCopy(now)
            : [figures(one), course(one, view.lines, (now?.at_ms ?? 0) + (now?.rest_ms ?? 0), db.guests.get(one.guest.id)?.memory_bytes ?? 1)]);
    },
  };
}
