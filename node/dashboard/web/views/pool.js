// Creates a file-backed pool, or changes the options of a local pool.

import { send } from '../api.js';
import { h } from '../dom.js';
import { GIB, choice, entry, form, nameEntry, sizeOf, text } from '../form.js';
import { db, need } from '../store.js';
import { say } from '../ui.js';

export default function poolForm([id]) {
  const values = {}, view = {}, title = id ? 'Edit pool' : 'New pool';
  const save = async () => {
    const options = { size_bytes: values.size ? sizeOf(values.size) : undefined, direct_io: values.io === 'direct' };
    const { object } = await (id ? send('PUT', `/v1/pools/${db.pools.get(id).id}/options`, options) : send('POST', '/v1/pools', { name: values.name, kind: 'local', ...options }));
    say(`${id ? 'Updated' : 'Created'} pool ${object.name}`);
    location.hash = '#/volumes';
  };
  return {
    title,
    render() {
      if (!need('pools')) return h('p', { class: 'empty' }, 'Loading…');
      const pool = db.pools.get(id);
      if (id && !pool) return h('p', { class: 'empty' }, 'This pool does not exist.');
      values.size ??= pool?.size_bytes ? String(pool.size_bytes / GIB) : '';
      values.io ??= pool?.direct_io ? 'direct' : 'buffered';
      return h('div', { class: 'page' },
        h('p', { class: 'up' }, h('a', { href: '#/volumes' }, 'Volumes')),
        h('header', { class: 'title' }, h('h1', { tabindex: -1 }, pool ? `Pool ${pool.name}` : title)),
        form(view, id ? 'Save' : 'Create pool', save,
          id ? null : nameEntry(values),
          id && !pool.size_bytes ? null : entry('Size (GiB)', text(values, 'size', { type: 'number', min: 0.5, step: 'any', required: true }), 'Each node allocates a file of this size. It can grow, but not shrink.'),
          entry('Disk I/O', choice(values, 'io', [['buffered', 'Buffered'], ['direct', 'Direct']]), 'Direct I/O bypasses the host’s page cache')));
    },
  };
}
