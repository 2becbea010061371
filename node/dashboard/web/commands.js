// @ts-check
// The dashboard's counterparts of CLI commands, for `advice.js`. A message can quote a guest or a user, so each button asks first,
// and names its object.

import { may, mayOpen, mayOperate } from './access.js';
import { ACTIONS } from './bulk/actions.js';
import { openAction } from './bulk/dialog.js';
import { h } from './dom.js';
import { count } from './format.js';
import { startJob } from './jobs.js';
import { db, need } from './store.js';
import { act, ask, button, to } from './ui.js';

/** @typedef {Record<string, any> & {name: string}} Item */
/** @typedef {(kind: string) => Item[]} Find The objects of a kind that the command names, or else that the message is about. */
/** @typedef {(find: Find) => Node | null} Offer */

/** @type {(text: string, href: string) => Node | null} */
const anchor = (text, href) => (mayOpen(href) ? h('a', { href }, text) : null);

/** @type {(text: string, href: string) => Offer} */
const page = (text, href) => () => anchor(text, href);

/** @type {(what: string, tab?: string) => Offer} */
const vmPage = (what, tab = '') => (find) => {
  const vms = find('guest');
  if (vms.length === 1) return anchor(`the ${what} of ${vms[0].name}`, to.guest(vms[0]) + tab);
  return anchor(`the VM’s ${what}`, vms.length ? `#/guests?q=${encodeURIComponent(`name:${vms.map(({ name }) => name).join()}`)}` : '#/guests');
};

/** @type {(what: string, tab?: string) => Offer} */
const nodePage = (what, tab = '') => (find) => {
  const nodes = find('node');
  return nodes.length === 1 ? anchor(`the ${what} of node ${nodes[0].name}`, to.node(nodes[0]) + tab) : anchor(`the node’s ${what}`, '#/');
};

/** @type {(text: string, run: () => void) => Node} */
const inline = (text, run) => button(text, run, { class: 'inline' });

/** @type {(action: import('./bulk/actions.js').Action) => Offer} */
const vmAction = (action) => (find) => {
  const vms = find('guest');
  if (!vms.length) return anchor(`“${action.verb}” on the VM’s page`, '#/guests');
  if (!vms.every(action.isAllowed ?? mayOperate)) return null;
  return inline(action.title(vms.length === 1 ? vms[0].name : count(vms.length, 'VM')), () => openAction(action, vms));
};

/** @type {(title: string, text: string, run: () => void) => Node} */
const confirmed = (title, text, run) => inline(title, async () => {
  if (await ask({ title: `${title}?`, text, yes: title, danger: true }) !== null) run();
});

/**
 * A button for each object, or `otherwise` if the message names none.
 * @type {(kind: string, role: import('./access.js').Role, otherwise: Offer, offer: (item: Item) => Node) => Offer}
 */
const forEach = (kind, role, otherwise, offer) => (find) => {
  if (!may(role)) return null;
  const items = find(kind);
  return items.length ? h('span', {}, items.map((item, n) => [n ? ' ' : null, offer(item)])) : otherwise(find);
};

/** @type {(verb: string, role: import('./access.js').Role, job: string, body: object | undefined, text: string) => Offer} */
const targetJob = (verb, role, job, body, text) => forEach('backup-target', role, page(`“${verb}” on the Backups page`, '#/backups'),
  ({ id, name }) => confirmed(`${verb} ${name}`, text, () => startJob(`/v1/backup-targets/${id}/${job}`, body)));

/** @type {(kind: string, verb: string, post: string, body: object | null, text: string, otherwise?: Offer) => Offer} */
const request = (kind, verb, post, body, text, otherwise = () => null) => forEach(kind, 'operator', otherwise,
  ({ id, name }) => confirmed(`${verb} ${name}`, text, () => act('POST', `/v1/${kind}s/${id}/${post}`, body, `Requested: ${verb} ${name}`)));

/** @type {(title: string, force: boolean, text: string) => Offer} */
const resumeHa = (title, force, text) => () => (may('admin') ? confirmed(title, text, () => act('POST', '/v1/cluster/ha/resume', { force }, 'Requested the end of the HA pause')) : null);

const ACCEPT_LOSS = page('“Accept loss” on the Backups page', '#/backups');
const VM_SETTINGS = vmPage('settings', '/settings'), VM_HARDWARE = vmPage('hardware', '/hardware'), DRAIN = nodePage('drain page', '/drain');

/** By the command without `godwit` and without the name of its object. Other options have no counterpart. @type {Map<string, Offer>} */
const OFFERS = new Map(Object.entries({
  'vm show': vmPage('page'),
  'vm logs': vmPage('serial log', '/log'),
  'vm console': vmPage('console', '/console'),
  'vm rescue': vmPage('rescue boot', '/access'),
  'vm rescue --end': vmPage('rescue boot', '/access'),
  'vm start': vmAction(ACTIONS.start),
  'vm stop': vmAction(ACTIONS.stop),
  'vm stop --force': vmAction(ACTIONS.forceStop),
  'vm reboot': vmAction(ACTIONS.reboot),
  'vm resume': vmAction(ACTIONS.resume),
  'vm migrate': vmAction(ACTIONS.migrate),
  'vm delete': vmAction(ACTIONS.delete),
  'vm set --failover never': vmAction(ACTIONS.disableHa),
  'vm set --protect on': VM_SETTINGS,
  'vm set --protect off': VM_SETTINGS,
  'vm set --pin off': VM_SETTINGS,
  'vm set --hot-plug on': VM_SETTINGS,
  'vm set --guest-agent': VM_SETTINGS,
  'vm set --guest-agent on': VM_SETTINGS,
  'vm set --migrate': VM_HARDWARE,
  'vm disk remove': VM_HARDWARE,
  'node list': page('the overview', '#/'),
  'node show': nodePage('page'),
  'node drain': DRAIN,
  'node uncordon': request('node', 'Uncordon', 'uncordon', null, 'New VMs can be placed on the node again. VMs that a drain has migrated away stay where they are.', DRAIN),
  'node restore': request('node', 'Migrate VMs back to', 'restore', {}, 'This uncordons the node, and migrates back the VMs that its drains have moved.', DRAIN),
  'cluster status': page('the overview', '#/'),
  'cluster rebalance': page('the suggestions on the overview', '#/'),
  'cluster rebalance --abort': page('“Abort” on the overview', '#/'),
  'cluster token': page('“Add node”', '#/new/node'),
  'cluster settings --keep-room-for-node-loss off': page('a cluster setting', '#/admin/settings'),
  'cluster ha resume': resumeHa('Resume HA', false, 'The HA pause ends, and VMs fail over again when their node is lost.'),
  'cluster ha resume --force': resumeHa('Fail over now', true, 'The HA pause ends, and the VMs of all silent nodes restart elsewhere. Those hosts must be powered off, or their VMs may run twice and corrupt their disks.'),
  'volume list': page('the Volumes page', '#/volumes'),
  'volume show': page('the Volumes page', '#/volumes'),
  'volume retained list': page('the Volumes page', '#/volumes'),
  'volume resize': VM_HARDWARE,
  'volume delete': page('“Delete” on the Volumes page', '#/volumes'),
  'volume export': page('the export on the Volumes page', '#/volumes'),
  'volume scrub': request('volume', 'Scrub', 'scrub', null, 'This reads the whole volume, and repairs damage from an intact replica.'),
  'volume clear-damage': request('volume', 'Clear the damage report of', 'clear-damage', null, 'This repairs nothing. The next scrub reports a damaged region again, unless it has been written since.'),
  'pool list': page('the Pools page', '#/admin/pools'),
  'pool set': page('“Edit” on the Pools page', '#/admin/pools'),
  'pool set --size': page('“Edit” on the Pools page', '#/admin/pools'),
  'pool create': page('“New pool”', '#/admin/pools/new'),
  'pool create --size': page('“New pool”', '#/admin/pools/new'),
  'network create': page('“New network”', '#/admin/networks/new'),
  'image list': page('the Images page', '#/images'),
  'image delete': page('“Delete” on the Images page', '#/images'),
  'image pull --cancel': page('“Cancel” on the Images page', '#/images'),
  'image catalog': page('the catalog', '#/new/image'),
  'image pull': page('“Add image”', '#/new/image'),
  'image import': page('“Add image”', '#/new/image'),
  'backup list': (find) => (find('backup-target').length === 1 ? anchor('the list of backups', to.target(find('backup-target')[0])) : anchor('the Backups page', '#/backups')),
  'backup schedule list': page('the schedules', '#/backups'),
  'backup target create': page('“New target”', '#/new/backup-target'),
  'backup verify': targetJob('Verify', 'operator', 'verify', {}, 'This reads all backups in the target, and checks their data.'),
  'backup prune': targetJob('Prune', 'operator', 'prune', undefined, 'This deletes the data that only deleted backups have used.'),
  'backup repair': targetJob('Repair', 'admin', 'repair', {}, 'This verifies the target, and rebuilds its missing or damaged files.'),
  'backup repair --accept-loss': ACCEPT_LOSS,
  'job list': page('the recent jobs', '#/backups'),
  'operation list': page('the Operations page', '#/operations'),
  'operation wait': page('the Operations page', '#/operations'),
  'operation cancel': page('“Cancel” on the Operations page', '#/operations'),
  'migration list': page('the Migrations page', '#/moves'),
  'migration show': page('the Migrations page', '#/moves'),
  'migration watch': page('the Migrations page', '#/moves'),
  'event list': page('the Events page', '#/events'),
  audit: page('the audit log', '#/admin/audit'),
  whoami: page('the Identities page', '#/admin/identities'),
  'identity create': page('“New identity”', '#/admin/identities/new'),
  'project list': page('the Projects page', '#/admin/projects'),
  'project set': page('“Edit” on the Projects page', '#/admin/projects'),
  'project set --disk SIZE': page('“Edit” on the Projects page', '#/admin/projects'),
  'notify test': page('“Test” on the Notifications page', '#/admin/notifications'),
  'notify add --help': page('the hints in “New receiver”', '#/admin/notifications/new'),
}));

/** @type {import('./advice.js').Resolver} */
export function offerFor(command, subjects) {
  const [program, ...words] = command.split(' ');
  if (program !== 'godwit' || !db.cluster) return null;
  // The object's name is the first word that is no part of a known command.
  const at = OFFERS.has(words.join(' ')) ? -1 : words.findLastIndex((word, n) => n >= 2 && !word.startsWith('-') && OFFERS.has(words.toSpliced(n, 1).join(' ')));
  const name = /^[A-Z]+$/.test(words[at]) ? undefined : words[at];
  return OFFERS.get((at < 0 ? words : words.toSpliced(at, 1)).join(' '))?.((kind) => {
    const wanted = new Set(name ? [name] : subjects.filter((one) => one.kind === kind).map(({ id }) => id));
    const collection = /** @type {'guests'} */ (`${kind}s`);
    return wanted.size && need(collection) ? [...db[collection].values()].filter((one) => wanted.has(one.id) || wanted.has(one.name)) : [];
  }) ?? null;
}
