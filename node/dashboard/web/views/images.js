// Images, and the uploads and pulls that create them.

import { isSelected, mayOperate } from '../access.js';
import { advice, suggestedFix } from '../advice.js';
import { h } from '../dom.js';
import { bytes, dateTime } from '../format.js';
import { db, need, poller } from '../store.js';
import { act, ask, bar, button, byName, failed, icon, pageButton, table } from '../ui.js';
import { uploads } from '../upload.js';

const PULLS_MS = 1000;
const PHASES = {
  uploading: 'Uploading', downloading: 'Downloading', verifying: 'Verifying', converting: 'Converting',
  waiting: 'Waiting for another import', storing: 'Storing', done: 'Done', failed: 'Failed',
};
const BOOTS = { kernel: 'Linux kernel', firmware: 'UEFI', nothing: 'BIOS, or not bootable' };

/** @type {(image: {id: string, name: string}) => Promise<void>} */
async function remove({ id, name }) {
  const sure = await ask({ title: `Delete image ${name}?`, text: 'VMs and volumes that were created from it are kept.', yes: 'Delete image', danger: true });
  if (sure !== null) act('DELETE', `/v1/images/${id}`, null, `Deleted image ${name}`);
}

/** @type {(image: Record<string, any>) => Node} */
const imageRow = (image) => h('tr', { key: image.id },
  h('th', { scope: 'row' }, image.name), h('td', { class: 'n' }, bytes(image.size_bytes)), h('td', {}, BOOTS[image.startup ?? 'kernel']),
  h('td', {}, image.provisioning?.default_user ?? '–'), h('td', {}, dateTime(image.created)),
  h('td', { class: 'n' }, mayOperate(image) && [
    pageButton(`#/new/guest?image=${image.id}`, 'New VM', { class: 'button', 'aria-label': `New VM from ${image.name}` }), ' ',
    button('Delete', () => remove(image), { 'aria-label': `Delete image ${image.name}` })]));

/** @type {(transfer: import('../upload.js').Transfer & {id?: string, warnings?: string[], stop?: () => void}) => Node} */
function transferRow({ id, name, source, phase, done_bytes: done, total_bytes: total, error, warnings = [], stop }) {
  const isRunning = phase !== 'done' && phase !== 'failed';
  const hasProgress = isRunning && phase !== 'waiting';
  const amount = total ? `${bytes(done)} of ${bytes(total)}` : bytes(done);
  const verb = isRunning ? 'Cancel' : 'Dismiss';
  const end = stop ?? (isRunning && mayOperate({ name }) && (() => act('DELETE', `/v1/image-pulls/${id}`)));
  return h('li', { key: id ?? name }, icon(isRunning ? 'move' : error ? 'bad' : 'warn'),
    h('div', {}, h('b', {}, name), ` from ${source}`, h('small', {}, PHASES[phase] ?? phase, hasProgress && `: ${amount}`),
      hasProgress && total ? bar(done / total, amount) : null,
      error && h('p', { class: 'bad' }, [error.message, ...error.causes ?? []].join(': ')), error && suggestedFix(error),
      warnings.map((warning) => h('p', {}, advice(warning)))),
    end && button(verb, end, { 'aria-label': `${verb}: ${name}` }));
}

/** @type {() => {title: string, render: () => Node}} */
export default function images() {
  // Pulls are not part of the cluster's state, so the stream does not report them.
  const readPulls = poller('/v1/image-pulls', PULLS_MS, ({ items }) => items);
  return {
    title: 'Images',
    render() {
      if (!need('images')) return h('p', { class: 'empty' }, 'Loading…');
      const shown = byName(db.images).filter(isSelected), { value: pulls, failure } = readPulls();
      const matters = ({ name, phase, warnings }) => (phase === 'done' ? warnings?.length : phase !== 'failed' || !shown.some((image) => image.name === name));
      const transfers = [...uploads.values(), ...(pulls ?? []).filter(isSelected).filter(matters)];
      return h('div', { class: 'page' },
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, 'Images'), h('p', {}, 'Disk images and ISO images, from which you create VMs.')),
          pageButton('#/new/image', 'Add image')),
        // Older daemons cannot pull.
        failure && failure.status !== 404 ? failed(failure) : null,
        transfers.length ? h('ul', { key: 'transfers', class: 'rows jobs', 'aria-label': 'Uploads and pulls', style: { 'margin-bottom': '24px' } }, transfers.map(transferRow)) : null,
        shown.length ? table(['Image', 'Size', 'Boots with', 'Default user', 'Added', ''], shown.map(imageRow), ['Size']) : h('p', { class: 'empty' }, 'No images yet.'));
    },
  };
}
