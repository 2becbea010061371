// Pools, networks and security groups.

import { isMember, isSelected, may, mayOperate } from '../access.js';
import { advice } from '../advice.js';
import { send } from '../api.js';
import { h } from '../dom.js';
import { bytes, list } from '../format.js';
import { labelTags } from '../ui.js';
import { COUNT, FILE, GIBIBYTES, LABELS, LIST, TEXT, field, oneOf } from './fields.js';
import { spaceCharts } from '../history.js';
import { poolSpace } from './pool-space.js';
import { deletion, panels } from './resource.js';

/** @typedef {import('./fields.js').Item} Item */

const NAT_BRIDGE = 'godwit0';

/** @type {(item: Item) => string | Node} */
const nodeNames = ({ nodes }) => list(nodes.map(({ name }) => name).sort(), 6) || h('span', { class: 'warn' }, 'None');

const POOL_KINDS = { file: 'File on each node', local: 'Directory on each node', shared: 'Shared directory', rbd: 'Ceph RBD' };
const SIZE = field('size_bytes', 'Size (GiB)', GIBIBYTES, { required: true, hint: 'Each node allocates a file of this size. It can grow, but not shrink.' });
const PATH = field('path', 'Path', TEXT, { required: true, placeholder: '/srv/volumes', hint: 'The pool is available on the nodes that have this directory' });
const DIRECT_IO = field('direct_io', 'Disk I/O', oneOf([false, 'Buffered'], [true, 'Direct']), { hint: 'Direct I/O bypasses the host’s page cache' });
const VERIFY_READS = field('verify_reads', 'Guest reads', oneOf([false, 'Not verified'], [true, 'Verified']), { hint: 'Verified reads are checked against digests, and are slower' });
const CEPH = [
  field('ceph.conf', 'Content of ceph.conf', FILE, { required: true, hint: 'It must set mon_host' }),
  field('ceph.keyring', 'Content of the keyring', FILE, { required: true, hint: 'Running VMs use a new key after a migration or restart' }),
  field('ceph.user', 'Ceph user', TEXT, { hint: 'Only if the keyring has several' }),
];
const NEW_POOL = { file: [SIZE, DIRECT_IO, VERIFY_READS], local: [PATH, DIRECT_IO, VERIFY_READS], shared: [PATH], rbd: [field('rbd_pool', 'Pool in Ceph', TEXT, { required: true }), ...CEPH] };
const POOL_OPTIONS = { file: [SIZE, DIRECT_IO, VERIFY_READS], local: [DIRECT_IO, VERIFY_READS], shared: [], rbd: CEPH };

/** @type {(pool: Item) => string} */
const kindOf = (pool) => (pool.size_bytes ? 'file' : pool.kind);

/** @type {(pool: Item) => string} */
function poolFeatures({ status = [], direct_io: isDirect, verify_reads: isVerified }) {
  const sharing = status.filter((one) => one.shares_blocks).map((one) => one.node.name);
  const blocks = !sharing.length ? 'no block sharing' : sharing.length < status.length ? `shares blocks on ${list(sharing)}` : 'shares blocks';
  return [isDirect && 'direct I/O', isVerified && 'verified reads', status.length && blocks].filter(Boolean).join('; ');
}

export const pools = panels({
  collection: 'pools',
  title: 'Pools',
  noun: 'pool',
  about: 'Pools store the volumes of VMs.',
  columns: {
    Type: (pool) => [POOL_KINDS[kindOf(pool)], h('small', {}, poolFeatures(pool))],
    Storage: (pool) => (pool.size_bytes ? `${bytes(pool.size_bytes)} per node` : pool.path || '–'),
    Space: (pool) => [
      // Members of projects cannot see the use of hosts.
      isMember() || !pool.nodes.length ? ['Nodes: ', nodeNames(pool)] : poolSpace(pool),
      pool.status?.map(({ node, failure }) => failure && h('small', { class: 'bad' }, advice(`Failed on ${node.name}: ${[failure.message, failure.fix].filter(Boolean).join('; ')}`))),
    ],
  },
  mayChange: () => may('admin'),
  create: {
    initial: () => ({ kind: 'file' }),
    fields: ({ kind }) => [field('kind', 'Type', oneOf(...Object.entries(POOL_KINDS))), ...NEW_POOL[kind]],
    request: (body) => ({ ...body, kind: body.kind === 'file' ? 'local' : body.kind }),
  },
  edit: {
    when: (pool) => POOL_OPTIONS[kindOf(pool)].length > 0,
    fields: (_, pool) => POOL_OPTIONS[kindOf(pool)],
    save: (path, changes) => (changes.ceph ? send('PUT', `${path}/ceph`, changes.ceph) : send('PUT', `${path}/options`, changes)),
  },
  below: () => (isMember() ? () => null : spaceCharts()),
  actions: [deletion('Only a pool without volumes can be deleted. Its retained copies can no longer be restored. A directory is kept, and so is a pool’s file that still has data.')],
});

const MTU = field('mtu', 'MTU', COUNT, { placeholder: '1500', hint: '1280 to 9216' });
const NEW_NETWORK = {
  bridged: [
    field('bridge', 'Bridge', TEXT, { required: true, placeholder: 'br0', hint: 'VMs on this network run only on nodes that have this bridge' }),
    field('vlan', 'VLAN', COUNT, { hint: '1 to 4094, or empty for untagged traffic' }),
  ],
  nat: [field('subnet', 'Subnet', TEXT, { placeholder: '10.90.0.0/24', hint: 'With its own subnet, it is separate from all other networks. Leave empty to share the default one, whose VMs can then reach it' }), MTU],
  private: [field('subnet', 'Subnet', TEXT, { placeholder: '10.90.0.0/24', hint: 'Leave empty for a free one' }), MTU],
};

export const networks = panels({
  collection: 'networks',
  title: 'Networks',
  noun: 'network',
  about: 'A network connects VMs to a host bridge or to the cluster’s NAT.',
  columns: {
    Type: ({ subnet, vlan, separate, mtu, private: isPrivate }) => (subnet ? `${isPrivate ? 'Private' : separate ? 'Separate NAT' : 'NAT'}, ${subnet}${mtu ? `, MTU ${mtu}` : ''}` : vlan ? `Bridged, VLAN ${vlan}` : 'Bridged'),
    Bridge: ({ bridge }) => bridge,
    Nodes: nodeNames,
  },
  mayChange: () => may('admin'),
  create: {
    initial: () => ({ kind: 'bridged' }),
    fields: ({ kind }) => [field('kind', 'Type', oneOf(['bridged', 'Bridged'], ['nat', 'NAT'], ['private', 'Private (no route out)'])), ...NEW_NETWORK[kind]],
    request: ({ kind, ...body }) => (kind === 'bridged' ? body : { ...body, bridge: NAT_BRIDGE, ...(kind === 'private' && { private: true }) }),
  },
  edit: {
    about: 'VMs use the new settings from their next start. Those of a bridged network must be stopped first.',
    fields: (_, { subnet }) => (subnet ? [MTU] : NEW_NETWORK.bridged),
    save: (path, changes, { bridge, vlan, subnet }) => send('PUT', path, subnet ? { mtu: changes.mtu ?? 1500 } : { bridge, vlan, ...changes }),
  },
  actions: [deletion('Only a network without VMs can be deleted. The bridges on the hosts are kept.')],
});

const GROUP_FIELDS = [
  field('guests', 'VM labels', LABELS, { placeholder: 'role=web', hint: 'Without labels, the group applies to all VMs of its project, including running ones' }),
  field('rules', 'Rules', LIST, {
    placeholder: 'tcp:443\ntcp:22,from=10.0.0.0/8\nicmp',
    hint: 'One per line: PROTOCOL[:PORT[-PORT]][,from=SOURCE]. The protocol is tcp, udp, icmp or any. The source is an address, a block, VM labels, vms, nodes or any. With to= instead of from=, a rule allows outbound traffic, and the VMs can send nothing else; any,to=none allows nothing.',
  }),
];

export const securityGroups = panels({
  collection: 'security-groups',
  title: 'Security groups',
  noun: 'security group',
  about: 'A VM in any group accepts only the inbound traffic that one of its groups allows. With an outbound rule, the same holds for what it sends.',
  columns: {
    'Applies to': ({ guests }) => (Object.keys(guests).length ? labelTags(guests) : 'All VMs of its project'),
    Allows: ({ rules }) => (rules.length ? rules.map((rule) => h('div', { class: 'mono' }, rule)) : 'Nothing'),
  },
  isListed: isSelected,
  mayChange: mayOperate,
  create: { inProject: true, fields: () => GROUP_FIELDS },
  edit: { fields: () => GROUP_FIELDS, save: (path, changes, { revision }) => send('PUT', path, { ...changes, revision }) },
  actions: [deletion('Its VMs no longer accept the traffic that only this group allows. The last group of a VM cannot be deleted here.')],
});
