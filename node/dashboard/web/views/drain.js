// A drain: first as a plan that can be read and refused, then the same rows as they are done.

import { may } from '../access.js';
import { advice } from '../advice.js';
import * as api from '../api.js';
import { h } from '../dom.js';
import { drainPreparation } from '../drain-preparation.js';
import { bytes, count, percent, span } from '../format.js';
import { aboard, berths } from '../memory-strip.js';
import { cancelPath, drainProgress, recordOf } from '../operation.js';
import { changed, db } from '../store.js';
import { act, bar, button, failed, icon, link, sentence, to } from '../ui.js';
import { since } from './overview.js';

/** What may go less well than the rest, in a word and a sentence. */
function risk({ forecast, switchover }) {
  if (switchover) return ['', 'Switchover', 'The standby takes over. That may pause the VM for longer than a migration.'];
  if (!forecast) return ['', 'Unknown', ''];
  if (forecast.ending === 'post-copy') return ['warn', 'Post-copy', 'The VM is lost if either node fails before all of its memory has been transferred.'];
  if (forecast.ending === 'time-up') return ['bad', 'Would time out', 'The dirty rate exceeds the link bandwidth.'];
  if (forecast.throttle_percent) return ['warn', `Throttled up to ${percent(forecast.throttle_percent / 100)}`, 'The dirty rate is close to the link bandwidth.'];
  return forecast.blackout_ms > 150 ? ['', 'Noticeable pause', 'The estimated downtime is over 150 ms.'] : ['quiet', 'None', ''];
}

/** So long a drained node keeps its guests' memory for the way back. */
const RETAIN_MS = 3_600_000;

/** What is said of most need not be said of each. */
function mostly(reasons) {
  const counts = new Map();
  for (const reason of reasons) counts.set(reason, (counts.get(reason) ?? 0) + 1);
  return [...counts].sort((a, b) => b[1] - a[1]).find(([, n]) => n > 1)?.[0];
}

/** How long the rest takes, with so many at a time. */
function remaining(steps, moves, limit) {
  const latest = new Map(moves.map((move) => [move.guest.id, move]));
  const lanes = Array(Math.max(1, limit)).fill(0);
  const rank = (step) => (latest.has(step.guest.id) ? 0 : 1);
  for (const step of [...steps].sort((a, b) => rank(a) - rank(b))) {
    const move = latest.get(step.guest.id);
    if (move?.ended || !step.forecast) continue;
    const next = lanes.indexOf(Math.min(...lanes));
    lanes[next] += move ? Math.max(1000, step.forecast.total_ms - since(move.created)) : step.forecast.total_ms;
  }
  return Math.max(...lanes);
}

export default function drain([name]) {
  const view = { plan: null, failure: null, kept: null, receipts: new Map(), at: 0, movesReplicas: false };
  const node = () => [...db.nodes.values()].find((one) => one.name === name || one.id === name);
  const path = `/v1/nodes/${encodeURIComponent(name)}`;
  const preparation = drainPreparation(path);

  let asking = false;
  async function ask() {
    if (asking || view.at === db.stamp()) return;
    asking = true;
    view.at = db.stamp();
    try {
      view.plan = await api.get(`${path}/drain${view.movesReplicas ? '?move_replicas=true' : ''}`);
      view.failure = null;
    } catch (failure) {
      view.failure = failure;
    }
    changed();
    setTimeout(() => {
      asking = false;
      changed();
    }, 1500);
  }

  const apply = async () => {
    view.kept = view.plan;
    const begun = await act('POST', `${path}/drain`, { plan: view.plan.id, move_replicas: view.movesReplicas || undefined, stopped_vms: db.cluster.feature_level >= 3 || undefined, terms: { retain_ms: RETAIN_MS } });
    if (!begun) view.kept = null;
  };

  function replicaOption() {
    const onchange = ({ target }) => {
      Object.assign(view, { movesReplicas: target.checked, at: 0 });
      changed();
    };
    return h('p', { key: 'replicas' }, h('label', {}, h('input', { type: 'checkbox', checked: view.movesReplicas, onchange }), ' Also move its replicas to other nodes (', h('code', {}, '--move-replicas'), ')'));
  }

  async function receipt(move) {
    if (view.receipts.has(move.id)) return;
    view.receipts.set(move.id, null);
    view.receipts.set(move.id, await api.get(`/v1/migrations/${move.id}/receipt`).catch(() => null));
    changed();
  }

  const held = (blockers) => blockers.length ? h('section', { class: 'blocked', 'aria-labelledby': 'blocked' },
    h('h2', { id: 'blocked' }, icon('warn'), `${count(blockers.length, 'VM')} cannot be migrated`),
    blockers.map(({ guest, failure }) => h('article', { key: guest.id }, h('h3', {}, link('guest', guest)),
      h('div', {}, failure.fix ? h('p', {}, h('strong', {}, 'Suggested fix: '), advice(failure.fix, [{ kind: 'guest', id: guest.id }]), '.') : null,
        h('details', {}, h('summary', {}, 'Why no node can run this VM'), h('ul', {}, failure.causes.map((cause) => h('li', {}, advice(cause))))))))) : null;

  /** The strips of the other nodes with everybody where the plan puts them. */
  function afterwards(one, plan) {
    const going = new Map(plan.steps.map((step) => [step.guest.id, step.target]));
    const guests = [...db.guests.values()].map((guest) => {
      const target = going.get(guest.id);
      if (!target || guest.node?.id !== one.id) return guest;
      return { ...guest, moving: { target }, node: undefined };
    });
    const rows = [...db.nodes.values()].filter((other) => other.id !== one.id && !other.witness && other.state === 'ready').sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
    return h('section', { class: 'after', 'aria-labelledby': 'after' }, h('h2', { id: 'after' }, 'Memory allocation after the drain'),
      rows.slice(0, 12).map((other) => {
        const all = aboard(other, guests);
        const used = all.reduce((sum, { guest }) => sum + guest.memory_bytes, 0);
        return h('div', { class: 'row', key: other.id }, h('span', {}, other.name), berths({ ...other, used_memory_bytes: used }, all), h('span', { class: 'n' }, percent(used / other.memory_bytes)));
      }));
  }

  function survival({ after }, one) {
    if (!after?.summary) return null;
    const { outcome, headline, detail } = after.summary, tone = outcome === 'ok' ? 'ok' : 'warn';
    return h('p', { class: `note ${tone}` }, icon(tone), h('span', {}, h('strong', {}, `Failover capacity with ${one.name} drained: ${headline}. `), sentence(detail)));
  }

  function steps(plan, one, moves) {
    const latest = new Map(moves.map((move) => [move.guest.id, move]));
    // What is done goes first, then what moves, then what waits, in the order in which it will go.
    const rank = ({ move }) => (!move ? 2 : move.ended ? 0 : 1);
    const rows = plan.steps.map((step) => ({ ...step, move: latest.get(step.guest.id) }));
    const usual = mostly(plan.steps.map((step) => step.reasons[0]));
    for (const move of moves) if (!rows.some((row) => row.guest.id === move.guest.id)) rows.push({ guest: move.guest, target: move.target, reasons: [], move });
    rows.sort((a, b) => rank(a) - rank(b) || (a.move?.ended < b.move?.ended ? -1 : 0));
    const limit = db.settings.migrations_per_node;
    if (!rows.length) return null;
    return h('section', { 'aria-labelledby': 'steps' }, h('h2', { id: 'steps' }, 'Migration plan'), h('p', { class: 'quiet' }, `Largest VM first, up to ${limit} at a time.${usual ? ` Reason for each target, unless noted: ${usual}.` : ''}`),
      h('table', { class: 'plain steps', role: 'table' },
        h('thead', {}, h('tr', {}, ['VM', 'Memory', 'Target', 'Duration', 'Downtime', 'Risk'].map((text) => h('th', { scope: 'col', class: /Memory|Duration|Downtime/.test(text) ? 'n' : '' }, text)))),
        h('tbody', {}, rows.map((row) => {
          const { move, forecast } = row;
          const guest = db.guests.get(row.guest.id);
          const [tone, word, text] = risk(row);
          const target = move && move.phase !== 'aborted' ? move.target : row.target;
          if (move?.has_receipt) receipt(move);
          const measured = move && view.receipts.get(move.id)?.blackout?.total_ms;
          const took = move?.ended && move.phase === 'completed' ? Date.parse(move.ended) - Date.parse(move.created) : null;
          const status = !move ? null : move.phase === 'completed' ? icon('ok') : move.phase === 'aborted' ? icon('bad') : icon('move');
          const isDone = move ? move.phase === 'completed' : row.switchover && guest?.node?.id === row.target.id;
          return h('tr', { key: row.guest.id, role: 'row', class: move ? move.phase : '' },
            h('th', { scope: 'row', role: 'rowheader' }, status, h('a', { href: move && !move.ended ? to.move(move) : to.guest(row.guest) }, row.guest.name), move && !move.ended ? h('span', { class: 'going' }, ' migrating') : null),
            h('td', { class: 'n', role: 'cell' }, bytes(guest?.memory_bytes)),
            h('td', { role: 'cell', 'data-t': 'to ' }, link('node', target), row.reasons[0] && row.reasons[0] !== usual && !move ? h('small', {}, row.reasons[0]) : null),
            h('td', { role: 'cell', 'data-t': 'duration ', class: `n ${took === null ? 'guess' : ''}` }, took !== null ? span(took) : forecast ? `about ${span(forecast.total_ms)}` : '–'),
            h('td', { role: 'cell', 'data-t': 'downtime ', class: `n ${measured ? '' : 'guess'}` }, measured ? span(measured) : forecast ? `about ${span(forecast.blackout_ms)}` : '–'),
            h('td', { role: 'cell', 'data-t': isDone ? null : 'risk: ' }, isDone ? 'Done' : h('span', { class: tone, title: text }, word)));
        }))));
  }

  return {
    title: `Drain ${name}`,
    render() {
      const one = node();
      if (!one) return h('div', { class: 'empty' }, h('h1', { tabindex: -1 }, `Node ${name} not found`));
      const last = [...db.operations.values()].filter((op) => op.node.id === one.id).sort((a, b) => (a.created < b.created ? 1 : -1))[0];
      const { cordoned, draining } = one.scheduling;
      const current = db.operations.get(draining?.operation) ?? last;
      const record = current && recordOf('operations', current);
      const running = record?.state === 'running', isPaused = record?.phase === 'paused';
      const isDrained = record?.state === 'succeeded' && Boolean(cordoned || draining);
      const operation = running || isDrained ? current : null;
      const moves = operation ? [...db.migrations.values()].filter((move) => move.reason.drain?.operation === operation.id && move.source.id === one.id).sort((a, b) => (a.created < b.created ? -1 : 1)) : [];
      if (!operation || (running && !view.kept)) ask();
      // While it runs the rows stay those of the plan that was read.
      if (running && !view.kept && view.plan) view.kept = view.plan;
      const plan = (operation && view.kept) || view.plan || { steps: [], blocked: [] };
      const hasMigrated = (step) => moves.some((move) => move.guest.id === step.guest.id && move.phase === 'completed');
      const stopped = plan.steps.filter((step) => step.offline && !hasMigrated(step)).length;
      const here = stopped + [...db.guests.values()].filter((guest) => guest.node?.id === one.id).length;
      const done = operation?.guests_moved ?? new Set(moves.filter((move) => move.phase === 'completed').map((move) => move.guest.id)).size;
      const progress = running && drainProgress(operation);
      const blockers = running ? operation.blockers : operation ? [] : plan.blocked;
      const rest = running ? remaining(plan.steps, moves, db.settings.migrations_per_node) : 0;
      const longest = Math.max(0, ...plan.steps.map((step) => step.forecast?.blackout_ms ?? 0));

      const title = isDrained ? `${one.name} is drained` : running ? `Draining ${one.name}` : here ? `Drain ${one.name}?` : `${one.name} has no VMs`;
      const text = isDrained ? `${count(done, 'VM')} migrated in ${span(Date.parse(record.ended) - Date.parse(record.created))}. The node stays cordoned until you migrate the VMs back or uncordon it.`
        : running ? `${progress.text}${isPaused ? '. Paused: running migrations will finish, but no new ones will start' : rest ? `, about ${span(rest)} left` : ''}.`
          : !here ? 'There is nothing to migrate.'
            : !view.plan ? 'Planning the drain…'
              : `${count(plan.steps.length, 'VM')} will migrate to other nodes${plan.total_ms ? ` in about ${span(plan.total_ms)}` : ''}. No VM will be stopped.${longest ? ` The longest downtime will be about ${span(longest)}.` : ''}`;
      const path2 = operation && `/v1/operations/${operation.id}`;
      return h('div', { class: 'page drain' },
        h('p', { class: 'up' }, h('a', { href: '#/' }, 'Nodes'), ' / ', link('node', one)),
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, title), h('p', {}, text)),
          may('operator') && h('div', { class: 'buttons' }, running ? [
            isPaused ? button('Resume', () => act('POST', `${path2}/resume`), { class: 'primary' }) : button('Pause', () => act('POST', `${path2}/pause`)),
            record.cancelable && button('Abort', () => act('POST', cancelPath('operations', operation.id), null, `Aborted the drain; ${one.name} stays cordoned`), { title: 'VMs that have already migrated stay on their new nodes' }),
          ] : [
            cordoned ? button('Uncordon', () => act('POST', `${path}/uncordon`, null, `Uncordoned ${one.name}`), { title: 'VMs that have already migrated stay on their new nodes' }) : null,
            isDrained && cordoned ? button('Migrate VMs back', () => act('POST', `${path}/restore`, {}, `Migrating VMs back to ${one.name}`), { class: 'primary' }) : null,
            ...!isDrained && here ? preparation.buttons(one) : [],
            !isDrained && here ? button(`Drain ${one.name}`, apply, { class: 'primary', disabled: !view.plan }) : null,
          ])),
        view.failure ? failed(view.failure) : null,
        running ? bar(progress.share, progress.text, 'big') : null,
        isDrained ? null : survival(plan, one),
        held(blockers),
        operation ? null : preparation.section(one),
        (running ? (operation.volume_blockers ?? []).map((one) => one.failure.message) : plan.warnings ?? []).map((text) => h('p', { class: 'note warn' }, icon('warn'), h('span', {}, advice(sentence(text), [{ kind: 'node', id: one.id }])))),
        !operation && here && may('operator') && (plan.warnings?.length || view.movesReplicas) ? replicaOption() : null,
        h('div', { class: 'columns even' }, steps(plan, one, moves), plan.steps.length && !isDrained ? afterwards(one, plan) : null));
    },
  };
}
