// A new image: pulled from the catalog or a URL, or uploaded.

import { may } from '../access.js';
import { Failure, send } from '../api.js';
import { h } from '../dom.js';
import { choice, entry, form, text } from '../form.js';
import { projectNameEntry, storedName } from '../projects.js';
import { changed, db, need, poller } from '../store.js';
import { failed } from '../ui.js';
import { mayUpload, startUpload, uploads } from '../upload.js';

const CATALOG_MS = 30_000;
const WORD = '[a-z0-9]([a-z0-9\\-]*[a-z0-9])?';
const NAME_RULE = 'Lowercase letters, digits, hyphens and dots';

/** A valid image name for a file name or URL, or an empty one. @type {(path?: string) => string} */
const nameOf = (path = '') => path.split('?')[0].split('/').at(-1).toLowerCase().replace(/(\.[a-z][a-z0-9]{1,4})+$/, '')
  .replace(/[^a-z0-9]+/g, (gap) => (gap === '.' ? gap : '-')).slice(0, 63).replace(/^\W|\W$/g, '');

/** @type {() => {title: string, render: () => Node}} */
export default function newImage() {
  const values = { from: 'catalog' }, view = {};
  const readCatalog = poller('/v1/image-catalog', CATALOG_MS, ({ items }) => items);
  const suggested = () => ({ catalog: values.distribution, url: nameOf(values.url), file: nameOf(values.file?.name) })[values.from];

  async function add() {
    const name = storedName({ ...values, name: values.name || suggested() });
    // The node would say so only after the whole file has been uploaded.
    if ([...db.images.values(), ...uploads.values()].some((one) => one.name === name && !one.error)) {
      throw new Failure({ message: `image ${name} already exists`, fix: 'use the existing image, delete it first, or choose another name' });
    }
    if (values.from === 'file') startUpload(name, values.file);
    else await send('POST', '/v1/image-pulls', values.from === 'url' ? { name, source: values.url, checksum: values.checksum.trim() } : { name, source: values.distribution });
    location.hash = '#/images';
  }

  const choose = (event) => {
    [values.file] = event.target.files;
    changed();
  };

  const fields = {
    catalog() {
      const { value: items, failure } = readCatalog();
      if (!items) return failure ? failed(failure) : h('p', { class: 'empty' }, 'Loading…');
      values.distribution ??= items[0]?.name;
      return entry('Distribution', choice(values, 'distribution', items.map(({ name, description }) => [name, description])), 'The node downloads the image and verifies its published checksum');
    },
    url: () => [
      entry('URL', text(values, 'url', { type: 'url', required: true })),
      entry('Checksum', text(values, 'checksum', { required: true }), 'SHA-256 or SHA-512 in hexadecimal, or the URL of a checksum file'),
    ],
    // Without `keep`, a redraw would clear the selection.
    file: () => entry('File', h('div', { keep: 'file' }, h('input', { type: 'file', name: 'file', required: true, onchange: choose, style: { width: '100%', height: 'auto' } })),
      'ISO, raw or qcow2, also compressed. Keep this tab open until the upload has finished.'),
  };

  return {
    title: 'Add image',
    render() {
      if (!need('images')) return h('p', { class: 'empty' }, 'Loading…');
      const sources = [['catalog', 'Pull a distribution'], mayUpload() && ['file', 'Upload a file'], may('admin') && ['url', 'Pull from a URL']].filter(Boolean);
      // Its name field allows no dots.
      const [, project] = projectNameEntry(values);
      return h('div', { class: 'page' },
        h('p', { class: 'up' }, h('a', { href: '#/images' }, 'Images')),
        h('header', { class: 'title' }, h('h1', { tabindex: -1 }, 'Add image')),
        form(view, values.from === 'file' ? 'Upload image' : 'Pull image', add,
          entry('Source', choice(values, 'from', sources), !mayUpload() && ['Only administrators can upload here. For a file of your own, run ', h('code', {}, 'godwit image import FILE')]),
          fields[values.from](),
          entry('Name', text(values, 'name', { required: !suggested(), placeholder: suggested(), maxlength: 63, pattern: `${WORD}(\\.${WORD})*`, title: NAME_RULE }), NAME_RULE),
          project));
    },
  };
}
