// A guest: where it is and why, where else it could go and what speaks against that, its moves, and the tabs for the rest.

import { isMember, may, mayOperate } from '../access.js';
import { advice } from '../advice.js';
import * as api from '../api.js';
import { h } from '../dom.js';
import { ago, bytes, count, cpus, percent, rate, span } from '../format.js';
import { openConsole } from '../console.js';
import { loadCharts } from '../history.js';
import { replicas } from '../replicas.js';
import { openScreen } from '../screen/viewer.js';
import { agentReport, backupError, clone, lastBackup, snapshotViews } from '../snapshots.js';
import { changed, db, learn } from '../store.js';
import { act, assessment, bar, button, datedState, fact, failed, icon, isInPlace, link, stateOf, to } from '../ui.js';
import { nicAddresses } from '../vm/columns.js';
import { identityFacts, isUp, pendingNote, powerButtons, upgradeButton } from '../vm/controls.js';
import { standbyFacts } from '../vm/standby.js';
import { hardwareTab } from '../vm/hardware.js';
import { accessTab } from '../vm/access.js';
import { serialLog } from '../vm/serial-log.js';
import { settingsTab } from '../vm/settings.js';
import { guestMemoryFacts } from '../vm/size.js';
import { since, why } from './overview.js';

const VERDICTS = { chosen: ['ok', 'Best fit'], fits: ['', 'Eligible'], rejected: ['no', 'Not eligible'] };

/** @type {(guest: {id: string}) => import('../advice.js').Subject[]} */
const about = ({ id }) => [{ kind: 'guest', id }];
const note = (text, guest) => h('p', { key: 'note', class: 'note warn' }, icon('warn'), h('span', {}, advice(text, about(guest))));

/** How it came to be where it is, from the last thing that put it there. */
function whyHere(guest) {
  const moves = [...db.migrations.values()].filter((one) => one.guest.id === guest.id && one.phase === 'completed' && !isInPlace(one) && one.target.id === guest.node?.id);
  const move = moves.sort((a, b) => (a.ended < b.ended ? 1 : -1))[0];
  const put = db.events.findLast((event) => event.object.id === guest.id && /^(started|failed-over)$/.test(event.event));
  if (move && !(put && put.at > move.ended)) {
    return ['Migrated from ', move.source.name, ' ', ago(since(move.ended)), ' (', why(move), '). ', h('a', { href: to.move(move) }, 'Migration report')];
  }
  if (put?.event === 'failed-over') return [`Failed over to this node ${ago(since(put.at))} because its previous node was lost.`];
  // After a reboot, the actor may go on to say that the VM was forced off.
  if (put) return [`Started on this node ${ago(since(put.at))} by ${put.actor.split(',')[0]}.`];
  return ['Placed on this node before the oldest available event.'];
}

/** Older daemons send no summary. @type {(protection: {reason?: string}) => import('../ui.js').Assessment} */
const olderProtection = ({ reason }) => ({ outcome: reason ? 'warning' : 'ok', headline: reason ? 'no' : 'yes', detail: reason ?? '' });

const TUNING = [
  ['pinned', 'Pinned', () => ['Yes', h('small', {}, 'rebalancing does not move it')]],
  ['start_priority', 'Start priority', String],
  ['cpu_weight', 'CPU weight', String],
  ['cpu_limit_permille', 'CPU limit', cpus],
  ['disk_bytes_per_second', 'Disk limit', rate],
  ['disk_iops', 'IOPS limit', (n) => n.toLocaleString('en')],
  ['network_bytes_per_second', 'Network limit', rate],
];

const TABS = [['placement', 'Placement'], ['hardware', 'Hardware'], ['settings', 'Settings'], ['snapshots', 'Snapshots and backups'], ['access', 'Access'], ['console', 'Console'], ['screen', 'Screen'], ['log', 'Serial log']];
const FIRMWARE = { auto: 'UEFI', bios: 'BIOS' };

/** @type {(guest: {name: string}, tab: string) => string} */
const tabLink = (guest, tab) => `${to.guest(guest)}${tab === 'placement' ? '' : `/${tab}`}`;

/** @type {(guest: {name: string}, tab: string) => boolean} */
const mayUse = (guest, tab) => !['access', 'console', 'screen', 'log'].includes(tab) || mayOperate(guest);

export default function guest([name, tab = 'placement']) {
  const view = { told: null, failure: null, at: 0 };
  /** The open console or screen, and the element that it fills. */
  let attached = null;
  // Not by name: a proxy may decode the slash in the name of a project's VM.
  const path = () => `/v1/guests/${find()?.id}`;
  const charts = loadCharts(path), agent = agentReport(path), snapshots = snapshotViews(), hardware = hardwareTab(), settings = settingsTab(), log = serialLog(path), access = accessTab();
  const isNamed = (one) => one.name === name || one.id === name;
  // By ID once it is known, so that the page follows a rename.
  const find = () => db.guests.get(view.id) ?? [...db.guests.values()].find(isNamed);

  // Asked again when the cluster has changed, at most once a second: never by the clock.
  let asking = false;
  async function explain() {
    if (asking || view.at === db.stamp()) return;
    asking = true;
    view.at = db.stamp();
    try {
      // Unlike the list, this shows a standby that the VM has lost while its node has no quorum.
      view.current = await api.get(`${path()}?stale=true`);
      if (!isMember()) view.told = await api.get(`${path()}/explain?stale=true`);
      view.failure = null;
    } catch (failure) {
      view.failure = failure;
    }
    changed();
    setTimeout(() => {
      asking = false;
      if (view.at !== db.stamp() && !view.closed) changed();
    }, 1000);
  }

  const move = async (target) => {
    const begun = await act('POST', `${path()}/migrate`, { target: target.id });
    learn('migrations', begun);
    if (begun) location.hash = to.move(begun);
  };

  function placement(one) {
    if (view.failure) return failed(view.failure);
    if (!view.told) return h('p', { class: 'empty' }, 'Checking placement…');
    const { nodes, remedies } = view.told;
    const rank = (verdict) => (verdict.id === one.node?.id ? 0 : { chosen: 1, fits: 2, rejected: 3 }[verdict.verdict]);
    const rows = [...nodes].sort((a, b) => rank(a) - rank(b) || a.name.localeCompare(b.name, 'en', { numeric: true }));
    return [
      remedies.length ? note(`No other node can run this VM. Suggested fix: ${remedies.join('; or ')}.`, one) : null,
      h('ul', { class: 'verdicts' }, rows.map((verdict) => {
        const here = verdict.id === one.node?.id;
        const node = db.nodes.get(verdict.id);
        const then = node ? (node.used_memory_bytes + (here ? 0 : one.memory_bytes)) / node.memory_bytes : 0;
        const [tone, word] = here ? ['here', 'Current'] : VERDICTS[verdict.verdict];
        const can = may('operator') && !here && verdict.verdict !== 'rejected' && !one.moving && one.state === 'running';
        return h('li', { key: verdict.id, class: `v-${tone}` },
          h('a', { href: to.node(verdict) }, verdict.name), h('span', { class: 'word' }, word),
          h('div', { class: 'reasons' }, here ? h('p', {}, whyHere(one)) : verdict.reasons.map((reason) => h('p', {}, advice(reason, about(one))))),
          node && then <= 1 ? h('span', { class: 'then' }, bar(then, `${percent(then)} of node memory allocated`), h('small', {}, here ? `${percent(then)} allocated` : `${percent(then)} with this VM`)) : h('span', { class: 'then' }),
          can ? button('Migrate', () => move(verdict), { 'aria-label': `Migrate to ${verdict.name}` }) : h('span', {}));
      }))];
  }

  function past(one) {
    const moves = [...db.migrations.values()].filter((move) => move.guest.id === one.id).sort((a, b) => (a.created < b.created ? 1 : -1));
    if (!moves.length) return h('p', { class: 'empty' }, 'No recent migrations.');
    return h('ul', { class: 'rows plain' }, moves.map((move) => h('li', { key: move.id }, h('div', {},
      h('a', { href: to.move(move) }, isInPlace(move) ? `Upgrade on ${move.source.name}` : `${move.source.name} to ${move.target.name}`), ' ',
      move.phase === 'aborted' ? h('span', { class: 'bad' }, 'aborted') : move.ended ? `in ${span(Date.parse(move.ended) - Date.parse(move.created))}` : 'in progress',
      h('small', {}, `${why(move)}, ${ago(since(move.created))}`)))));
  }

  function details(one) {
    const used = db.usage.guests[one.id];
    const restart = one.failover.restart;
    const { disks, protection } = view.current ?? one;
    return h('dl', { class: 'facts list' },
      identityFacts(one),
      used ? [
        fact('CPU usage', used.processor_permille === undefined ? '–' : percent(used.processor_permille / 1000 / one.vcpus), h('small', {}, `of ${count(one.vcpus, 'vCPU')}`)),
        fact('Dirty rate', rate(used.dirty_bytes_per_second), h('small', {}, 'unique pages')),
        fact('Memory', bytes(one.memory_bytes), h('small', {}, `${bytes(used.resident_bytes)} resident`)),
      ] : [fact('vCPUs', String(one.vcpus)), fact('Memory', bytes(one.memory_bytes))],
      guestMemoryFacts(one),
      one.firmware ? fact('Firmware', FIRMWARE[one.firmware] ?? one.firmware) : null,
      fact('Failover (HA)', one.standby ? 'Continue on a standby' : restart ? 'Restart on another node' : 'Disabled', restart ? h('small', {}, `priority ${restart.priority}`) : null),
      standbyFacts(view.current ?? one, used?.standby),
      protection ? assessment('Protected', protection.summary ?? olderProtection(protection)) : null,
      TUNING.map(([key, name, format]) => (one.tuning?.[key] === undefined ? null : fact(name, format(one.tuning[key])))),
      fact('Labels', Object.entries(one.labels).map(([key, value]) => h('a', { class: 'label', href: `#/guests?q=${encodeURIComponent(`${key}=${value}`)}` }, h('span', {}, `${key}=`), value))),
      disks.map((disk) => fact(disk.id, disk.volume.name, disk.read_only ? h('small', {}, disk.cdrom ? 'CD-ROM' : 'read-only') : null, disk.replication ? replicas(disk.replication, true) : null)),
      one.networks.map((card) => fact(card.id, card.network.name, [...nicAddresses(one, card), card.mac].map((address) => h('div', { class: 'mono' }, address)))),
      agent(one),
      one.backup ? fact('Last good backup', lastBackup(one)) : null,
      fact('ID', h('span', { class: 'mono' }, one.id)));
  }

  /** @type {(one: import('../vm/change.js').Guest) => Node} */
  function content(one) {
    if (!mayUse(one, tab)) return h('p', { class: 'empty' }, 'This tab needs the role operator.');
    const unavailable = (what) => h('p', { class: 'empty' }, `The ${what} is unavailable because the VM is not running.`);
    if (tab === 'screen' && !one.firmware) {
      return h('p', { class: 'empty' }, 'This VM has no screen, because it boots without firmware. Use its ', h('a', { href: tabLink(one, 'console') }, 'serial console'), ' instead.');
    }
    if (tab === 'console' || tab === 'screen') return isUp(one) ? h('div', { key: tab, class: 'console', keep: true }) : unavailable(tab);
    if (tab === 'log') return log(isUp(one));
    if (tab === 'access') return access(one);
    if (tab === 'hardware') return hardware(one);
    if (tab === 'settings') return settings(one);
    if (tab === 'snapshots') return snapshots.tab(one);
    return h('div', { class: 'columns' },
      h('div', {}, snapshots.activeJobs(one), !isMember() && h('section', { 'aria-labelledby': 'where' }, h('h2', { id: 'where' }, one.node ? 'Current node and migration targets' : 'Placement preview'), placement(one)),
        charts(),
        h('section', { 'aria-labelledby': 'moves' }, h('h2', { id: 'moves' }, 'Migrations'), past(one))),
      h('section', { class: 'aside', 'aria-labelledby': 'about' }, h('h2', { id: 'about' }, 'Details'), details(one)));
  }

  return {
    title: name,
    close() {
      view.closed = true;
      attached?.close();
    },
    drawn() {
      const one = find();
      view.id = one?.id;
      if (one && !isNamed(one)) location.replace(tabLink(one, tab));
      // The element is removed when the VM stops, and a reboot brings a new one.
      const place = document.querySelector('.console');
      if (place === (attached?.place ?? null)) return;
      attached?.close();
      attached = place && { place, ...(tab === 'screen' ? openScreen(place, one) : openConsole(place, one)) };
    },
    render() {
      const one = find();
      if (!one) return h('div', { class: 'empty' }, h('h1', { tabindex: -1 }, `VM ${name} not found`), h('p', {}, h('a', { href: '#/guests' }, 'All VMs')));
      if (tab === 'placement' && isNamed(one)) explain();
      const used = db.usage.guests[one.id];
      const place = one.moving && one.moving.target.id === one.node?.id ? ['in place on ', link('node', one.node)] : one.moving ? ['from ', link('node', one.node), ' to ', link('node', one.moving.target)] : one.node ? ['on ', link('node', one.node)] : ['(not assigned to a node)'];
      return h('div', { class: 'page' },
        h('p', { class: 'up' }, h('a', { href: '#/guests' }, 'VMs')),
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, one.name), h('p', {}, datedState(stateOf(one), one), ' ', place,
          used?.outdated ? [' ', h('span', { class: 'label warn', title: 'The VM does not run the installed binary' }, 'old version'), upgradeButton(one)] : null)),
          h('div', { class: 'buttons' },
            one.moving ? h('a', { class: 'button', href: `#/moves/${one.moving.migration}` }, 'View migration') : null,
            !mayOperate(one) ? null : button('Clone', () => clone(one)),
            mayOperate(one) && powerButtons(one))),
        one.failure ? failed(one.failure, about(one)) : null,
        one.stall ? failed(one.stall, about(one)) : null,
        one.network_warnings ? note(`Network: ${one.network_warnings.join('; ')}`, one) : null,
        used?.limits_error ? note(`Limits are not in effect: ${used.limits_error}`, one) : null,
        backupError(one),
        pendingNote(one),
        h('nav', { class: 'tabs', 'aria-label': one.name }, TABS.filter(([id]) => mayUse(one, id)).map(([id, text]) =>
          h('a', { href: tabLink(one, id), 'aria-current': tab === id ? 'page' : null }, id === 'placement' && isMember() ? 'Summary' : text))),
        content(one));
    },
  };
}
