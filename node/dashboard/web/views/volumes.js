// Volumes, and what they are made of: pools and images.

import { isSelected, may, mayOperate } from '../access.js';
import { h } from '../dom.js';
import { exportControls, mayExport } from '../export.js';
import { bytes } from '../format.js';
import { replicas } from '../replicas.js';
import { db, need } from '../store.js';
import { act, ask, button, byName, link, pageButton, table } from '../ui.js';

const HOLDERS = { snapshot: 'Part of a snapshot', job: 'Being written by a job' };

async function remove(volume) {
  const sure = await ask({ title: `Delete volume ${volume.name}?`, text: 'All data on the volume will be lost.', yes: 'Delete volume', danger: true });
  if (sure !== null) act('DELETE', `/v1/volumes/${volume.id}`, null, `Deleting volume ${volume.name}`);
}

const row = (volume) => h('tr', { key: volume.id },
  h('th', { scope: 'row' }, volume.name), h('td', { class: 'n' }, bytes(volume.size_bytes)),
  h('td', {}, volume.pool.name, volume.node ? [' on ', link('node', volume.node)] : null),
  h('td', {}, volume.replication ? replicas(volume.replication) : '–'),
  h('td', {}, volume.deleting ? 'Deleting' : volume.holder ? HOLDERS[volume.holder.kind] ?? 'In use' : volume.attached ? link('guest', volume.attached) : 'Not attached'),
  h('td', {}, volume.deleting || volume.holder?.kind === 'job' || !mayExport(volume) ? '–' : h('div', { class: 'buttons' }, exportControls(volume))),
  h('td', { class: 'n' }, volume.attached || volume.holder || volume.deleting || !mayOperate(volume) ? null : button('Delete', () => remove(volume), { 'aria-label': `Delete volume ${volume.name}` })));

function poolRow(pool) {
  const status = pool.status ?? [], sharing = status.filter((one) => one.shares_blocks).map((one) => one.node.name);
  const facts = [
    `${pool.kind === 'rbd' ? 'Ceph RBD' : pool.kind} storage on ${pool.nodes.map((node) => node.name).join(', ') || 'no nodes'}`,
    pool.size_bytes && `${bytes(pool.size_bytes)} per node`, pool.direct_io && 'direct I/O',
    status.length && (!sharing.length ? 'no block sharing' : sharing.length < status.length ? `shares blocks on ${sharing.join(', ')}` : 'shares blocks'),
  ];
  return h('li', { key: pool.id }, h('div', {},
    pool.kind === 'local' && may('admin') ? h('a', { href: `#/pools/${pool.id}` }, pool.name) : pool.name,
    h('small', {}, facts.filter(Boolean).join('; ')),
    status.filter((one) => one.failure).map(({ node, failure }) => h('small', {}, `Failed on ${node.name}: ${failure.message}; ${failure.fix}`))));
}

export default function volumes() {
  return {
    title: 'Volumes',
    render() {
      if (!need('volumes', 'images', 'pools')) return h('p', { class: 'empty' }, 'Loading…');
      const shown = byName(db.volumes).filter(isSelected), images = byName(db.images).filter(isSelected);
      return h('div', { class: 'page' },
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, 'Volumes'), h('p', {}, 'Volumes are VM disks. Deleting a VM keeps its volumes.')),
          pageButton('#/new/volume', 'New volume')),
        h('div', { class: 'columns' },
          shown.length ? table(['Volume', 'Size', 'Pool', 'Replicas', 'VM', 'Export', ''], shown.map(row), ['Size']) : h('p', { class: 'empty' }, 'No volumes yet.'),
          h('div', { class: 'aside' },
            h('section', { 'aria-labelledby': 'images' }, h('h2', { id: 'images' }, 'Images'),
              images.length ? h('ul', { class: 'rows' }, images.map((image) => h('li', { key: image.id }, h('div', {}, image.name, h('small', {}, `${bytes(image.size_bytes)}, created on ${image.home.name}`)))))
                : h('p', { class: 'empty' }, 'No images yet. Run ', h('code', {}, 'godwit image import FILE'), ' to add one.')),
            h('section', { 'aria-labelledby': 'pools' }, h('h2', { id: 'pools' }, 'Pools'),
              h('ul', { class: 'rows' }, byName(db.pools).map(poolRow)),
              pageButton('#/new/pool', 'New pool', { class: 'button' })))));
    },
  };
}
