// Is the cluster all right, what is going on, and where is everything?

import { access, isMember, isSelected } from '../access.js';
import { advice } from '../advice.js';
import { h } from '../dom.js';
import { ago, bytes, list, percent, span } from '../format.js';
import { aboard, berths } from '../memory-strip.js';
import { health, loss } from '../health.js';
import { nextSteps } from '../next-step.js';
import { drainProgress, recordOf, unfinished } from '../operation.js';
import { quotas } from '../projects.js';
import { rebalancing } from '../rebalance.js';
import { roll } from '../roll.js';
import { db, disconnectedSince } from '../store.js';
import { entryText, fold } from '../event-log.js';
import { assessment, bar, byName, datedState, fact, icon, isInPlace, lastConfirmed, lastKnown, link, nodeState, pageButton, sentence, state, stateOf, table, to } from '../ui.js';

export const moving = () => unfinished('migrations').sort((a, b) => (a.created < b.created ? -1 : 1));
export const since = (time) => db.now() - Date.parse(time);

/** What is wrong leads to where it can be looked at. */
const titled = ({ title, href }) => (href ? h('a', { href }, title) : title);

function verdict() {
  const problems = health();
  const [worst, ...others] = problems;
  if (!worst) {
    const text = loss() ? sentence(loss().detail) : 'No problems found.';
    return h('section', { class: 'verdict ok' }, icon('ok'), h('div', {}, h('h1', { tabindex: -1 }, 'The cluster is healthy'), h('p', {}, text)));
  }
  return h('section', { class: `verdict ${worst.tone}` }, icon(worst.tone), h('div', {},
    h('h1', { tabindex: -1 }, titled(worst)), h('p', {}, worst.text()),
    others.length ? h('ul', { class: 'also' }, others.map((one) => h('li', {}, icon(one.tone), h('span', {}, h('strong', {}, titled(one)), '. ', one.text())))) : null));
}

/** The number of objects in the state `usual`, then the others. @type {(term: string, kind: 'nodes' | 'guests', usual: string, none: string) => Node} */
function counts(term, kind, usual, none) {
  const { cluster } = db;
  const total = Object.values(cluster[kind]).reduce((sum, n) => sum + n, 0);
  const all = disconnectedSince() ? { unknown: total } : (cluster.unconfirmed ?? cluster)[kind];
  const since = all.unknown && (disconnectedSince() ?? cluster.unconfirmed?.since);
  const first = total && all.unknown === total ? 'unknown' : usual;
  const others = Object.entries(all).filter(([name, n]) => n && name !== first).map(([name, n]) => `${n} ${name}`);
  const text = [others.join(', '), since && lastConfirmed(since)].filter(Boolean).join('; ');
  return fact(term, h('b', { class: first === usual ? '' : 'warn' }, `${all[first] ?? 0} ${first}`), h('small', { class: all.lost ? 'bad' : '' }, text || none));
}

function facts() {
  const { cluster } = db;
  const needed = Math.floor(cluster.voters.length / 2) + 1;
  const quorum = disconnectedSince() ? h('b', { class: 'warn' }, 'Unknown') : cluster.quorum ? h('b', {}, 'OK') : h('b', { class: 'bad' }, 'No quorum');
  const reserved = cluster.keep_room_for_node_loss ? h('small', {}, 'N+1 enforced: changes that would use this capacity are rejected') : null;
  return h('dl', { class: 'facts strip' },
    fact('Quorum', quorum, h('small', {}, `${needed} of ${cluster.voters.length} voters required; ${cluster.leader ? `leader: ${cluster.leader.name.slice(0, 24)}` : 'no leader'}`)),
    counts('Nodes', 'nodes', 'ready', 'none lost'),
    counts('VMs', 'guests', 'running', 'none stopped or failed'),
    loss() ? assessment('Failover capacity', loss(), reserved) : fact('Failover capacity', h('b', {}, '–'), h('small', {}, 'not available'), reserved),
    cluster.ha_pause ? fact('HA', h('b', { class: 'warn' }, `Pause ${cluster.ha_pause.phase}`), h('small', {}, advice(cluster.ha_pause.message))) : null);
}

/** How far a migration is, from what the cluster knows: the rest is on its own page. */
const moveRow = (move) => h('li', { key: move.id }, icon('move'), h('div', {},
  h('a', { href: to.move(move) }, move.guest.name), isInPlace(move) ? ` is upgrading on ${move.source.name}` : ` is migrating from ${move.source.name} to ${move.target.name}`,
  h('small', {}, `${why(move)}, ${span(Math.max(0, since(move.created)))} elapsed`)));

export const why = (move) => {
  if (isInPlace(move)) return `in-place upgrade requested by ${move.asked_by}`;
  const drain = move.reason.drain && db.operations.get(move.reason.drain.operation);
  if (drain?.node.id === move.target.id) return `return after the drain of ${move.target.name}`;
  if (move.reason.drain) return `drain of ${move.source.name}`;
  if (move.repairs === 'host-fault') return `a fault of node ${move.source.name}`;
  if (move.repairs === 'placement-rule') return 'a required placement rule';
  return move.reason === 'rebalance' ? 'rebalancing' : `requested by ${move.asked_by}`;
};

function drainRow(drain) {
  const { share, text } = drainProgress(drain);
  return h('li', { key: drain.id }, icon(drain.blockers.length ? 'warn' : 'move'), h('div', {},
    h('a', { href: `${to.node(drain.node)}/drain` }, `Drain of ${drain.node.name}`), recordOf('operations', drain).phase === 'paused' ? ', paused' : '',
    bar(share, text),
    h('small', {}, text, drain.blockers.length ? `; blocked by ${list(drain.blockers.map((one) => one.guest.name))}` : '')));
}

function happening() {
  const drains = unfinished('operations');
  const moves = moving();
  const starting = [...db.guests.values()].filter((guest) => guest.state === 'starting');
  const rows = [
    ...drains.map(drainRow), ...moves.slice(0, 8).map(moveRow),
    ...starting.slice(0, 8).map((guest) => h('li', { key: guest.id }, icon('wait'), h('div', {}, link('guest', guest), ` is starting on ${guest.node?.name}`))),
  ];
  const more = moves.length + starting.length - Math.min(8, moves.length) - Math.min(8, starting.length);
  return h('section', { class: 'panel', 'aria-labelledby': 'now' }, h('h2', { id: 'now' }, 'In progress'),
    rows.length ? h('ul', { class: 'rows' }, rows) : h('p', { class: 'empty' }, 'No migrations, drains or VM starts in progress.'),
    more > 0 ? h('a', { class: 'more', href: '#/moves' }, `${more} more`) : null);
}

function latest() {
  const last = fold(db.events.slice(-60)).filter(({ event }) => !db.migrations.get(event.object.id) || db.migrations.get(event.object.id).ended).slice(0, 6);
  return h('section', { class: 'panel', 'aria-labelledby': 'latest' }, h('h2', { id: 'latest' }, 'Recent events'),
    h('ul', { class: 'rows plain' }, last.map((entry) => h('li', { key: `${entry.first.revision}${entry.first.message}` }, h('div', {}, h('span', { class: 'what' }, advice(entryText(entry), [entry.event.object])), h('small', {}, `${entry.first.actor}, ${ago(since(entry.event.at))}`))))),
    h('a', { class: 'more', href: '#/events' }, 'All events'));
}

function nodeRow(node, guests) {
  const all = aboard(node, guests);
  const usage = db.usage.nodes[node.id];
  const share = node.used_memory_bytes / node.memory_bytes;
  const cpus = node.cpus * (db.settings.overcommit.cpu_permille / 1000);
  const name = nodeState(node);
  const notes = [lastKnown(node), ...(node.conditions ?? []).map((one) => one.message)].filter(Boolean).map(sentence);
  return h('li', { key: node.id, class: `host ${name}` },
    h('div', { class: 'who' }, h('a', { href: to.node(node) }, node.name), name === 'ready' ? h('small', { title: `Failure domain: ${node.failure_domain}` }, node.failure_domain) : state(name)),
    node.witness ? h('small', {}, 'Witness: runs no VMs') : berths(node, all, usage),
    node.witness ? null : h('dl', {},
      fact('Allocated', percent(share)),
      usage ? fact('In use', percent(1 - usage.available_bytes / node.memory_bytes)) : null,
      fact('vCPUs', `${node.used_vcpus} of ${cpus}`),
      usage ? fact('Load', percent(usage.load_permille / 1000 / node.cpus)) : null,
      fact('VMs', String(node.guests))),
    notes.length ? h('ul', { class: 'conditions' }, notes.map((text) => h('li', {}, icon('warn'), h('span', {}, advice(text, [{ kind: 'node', id: node.id }]))))) : null);
}

const SHOWN_VMS = 20;

/** What a member of projects sees instead of the nodes. @type {() => Node} */
function ownGuests() {
  const guests = byName(db.guests).filter(isSelected);
  const row = (guest) => h('tr', { key: guest.id }, h('th', { scope: 'row' }, link('guest', guest)), h('td', {}, datedState(stateOf(guest), guest)),
    h('td', { class: 'n' }, guest.vcpus), h('td', { class: 'n' }, bytes(guest.memory_bytes)));
  return h('section', { 'aria-labelledby': 'vms' }, h('header', { class: 'tools' }, h('h2', { id: 'vms' }, 'VMs'), pageButton('#/new/guest', 'New VM')),
    guests.length ? table(['VM', 'State', 'vCPUs', 'Memory'], guests.slice(0, SHOWN_VMS).map(row), ['vCPUs', 'Memory']) : h('p', { class: 'empty' }, 'No VMs yet.'),
    guests.length > SHOWN_VMS ? h('a', { class: 'more', href: '#/guests' }, `${guests.length - SHOWN_VMS} more`) : null);
}

export default function overview() {
  const quota = quotas();
  return {
    title: 'Overview',
    wide: true,
    render() {
      const aside = h('div', { class: 'aside' }, happening(), latest());
      if (isMember()) return h('div', { class: 'overview' }, verdict(), quota(), h('div', { class: 'columns' }, ownGuests(), aside));
      const guests = [...db.guests.values()];
      const nodes = [...db.nodes.values()].sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
      return h('div', { class: 'overview' }, verdict(), facts(), nextSteps(), access.selected ? quota() : null, roll(), rebalancing(),
        h('div', { class: 'columns' },
          h('section', { class: 'nodes', 'aria-labelledby': 'nodes' },
            h('header', {}, h('h2', { id: 'nodes' }, 'Nodes'),
              h('p', { class: 'key', 'aria-hidden': 'true' }, h('i', { class: 'berth' }), 'allocated to a VM', h('i', { class: 'berth comes' }), 'incoming', h('i', { class: 'berth leaves' }), 'outgoing', h('i', { class: 'line' }), 'in use')),
            nodes.length ? h('ul', {}, nodes.map((node) => nodeRow(node, guests))) : h('p', { class: 'empty' }, 'No nodes have joined yet.'),
            pageButton('#/new/node', 'Add node', { class: 'button', style: { 'margin-top': '12px' } })),
          aside));
    },
  };
}
