// The list of volumes.

import { isSelected, mayOperate } from '../access.js';
import { h } from '../dom.js';
import { exportControls, mayExport } from '../export.js';
import { bytes } from '../format.js';
import { replicas } from '../replicas.js';
import { db, need } from '../store.js';
import { act, ask, button, byName, link, pageButton, table } from '../ui.js';
import { retainedCopies } from './retained-copies.js';

const HOLDERS = { snapshot: 'Part of a snapshot', job: 'Being written by a job' };

async function remove(volume) {
  const sure = await ask({ title: `Delete volume ${volume.name}?`, text: 'All of its data will be lost, in every replica and retained copy. Existing backups are kept.', yes: 'Delete volume', danger: true });
  if (sure !== null) act('DELETE', `/v1/volumes/${volume.id}`, null, `Deleting volume ${volume.name}`);
}

const row = (volume) => h('tr', { key: volume.id },
  h('th', { scope: 'row' }, volume.name), h('td', { class: 'n' }, bytes(volume.size_bytes)),
  h('td', {}, volume.pool.name, volume.node ? [' on ', link('node', volume.node)] : null),
  h('td', {}, volume.replication ? replicas(volume.replication) : '–'),
  h('td', {}, volume.deleting ? 'Deleting' : volume.holder ? HOLDERS[volume.holder.kind] ?? 'In use' : volume.attached ? link('guest', volume.attached) : 'Not attached'),
  h('td', {}, volume.deleting || volume.holder?.kind === 'job' || !mayExport(volume) ? '–' : h('div', { class: 'buttons' }, exportControls(volume))),
  h('td', { class: 'n' }, volume.attached || volume.holder || volume.deleting || !mayOperate(volume) ? null : button('Delete', () => remove(volume), { 'aria-label': `Delete volume ${volume.name}` })));

export default function volumes() {
  const retained = retainedCopies();
  return {
    title: 'Volumes',
    render() {
      if (!need('volumes')) return h('p', { class: 'empty' }, 'Loading…');
      const shown = byName(db.volumes).filter(isSelected);
      return h('div', { class: 'page' },
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, 'Volumes'), h('p', {}, 'Volumes are VM disks, stored in ', h('a', { href: '#/admin/pools' }, 'pools'), '. Deleting a VM keeps its volumes.')),
          pageButton('#/new/volume', 'New volume')),
        shown.length ? table(['Volume', 'Size', 'Pool', 'Replicas', 'VM', 'Export', ''], shown.map(row), ['Size']) : h('p', { class: 'empty' }, 'No volumes yet.'),
        retained());
    },
  };
}
