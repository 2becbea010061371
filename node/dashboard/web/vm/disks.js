// A VM's disks and CD-ROMs.

import { mayOperate, projectOf } from '../access.js';
import { Failure, get, send } from '../api.js';
import { h } from '../dom.js';
import { choice, entry, form, sizeOf, text } from '../form.js';
import { bytes } from '../format.js';
import { db, until } from '../store.js';
import { act, ask, button, byName, table } from '../ui.js';
import { change, changeWithinReserve, removalDelay, reported } from './change.js';

/** @typedef {import('./change.js').Guest} Guest */
/** @typedef {Record<string, any>} Disk The API's `Disk`. */

const DEVICE_STATE = new Map([['uefi-variables', 'UEFI variables'], ['tpm-state', 'TPM state']]);
const MAX_NAME_LENGTH = 63;
const MAX_NUMBERED = 32;

/** The names that `godwit vm create` gives to volumes: `web-cdrom`, `web-cdrom-2` and so on. @type {(guest: Guest, purpose: string) => string[]} */
const volumeNames = (guest, purpose) => Array.from({ length: MAX_NUMBERED }, (_, n) => {
  const suffix = `-${purpose}${n ? `-${n + 1}` : ''}`;
  return guest.name.slice(0, guest.name.indexOf('/') + 1 + MAX_NAME_LENGTH - suffix.length) + suffix;
});

/** @type {(guest: Guest) => Record<string, any>[]} */
const volumesOf = (guest) => guest.disks.map((disk) => db.volumes.get(disk.volume.id)).filter(Boolean);

/** The node on which the VM runs or has its local volumes. @type {(guest: Guest) => string | undefined} */
const homeOf = (guest) => (guest.node ?? volumesOf(guest).find((volume) => volume.node)?.node)?.id;

/** @type {(guest: Guest) => string | undefined} */
export const usualPool = (guest) => (volumesOf(guest)[0]?.pool ?? byName(db.pools).find((pool) => pool.name === 'default') ?? byName(db.pools)[0])?.id;

/**
 * Creates a volume where the VM can use it, and deletes it again if `attach` fails.
 * @type {(guest: Guest, content: Record<string, any>, purpose: string, attach: (volume: string) => Promise<unknown>) => Promise<void>}
 */
export async function withNewVolume(guest, content, purpose, attach) {
  const pool = db.pools.get(content.pool);
  if (!pool) throw new Failure({ message: 'the cluster has no storage pool', fix: 'an administrator can add one with `godwit pool create`' });
  const node = pool.kind === 'local' ? homeOf(guest) ?? (await get(`/v1/guests/${guest.id}/explain`)).chosen?.id : undefined;
  const taken = new Set([...db.volumes.values()].map((volume) => volume.name));
  const names = volumeNames(guest, purpose);
  const { id } = await send('POST', '/v1/volumes', { name: names.find((name) => !taken.has(name)) ?? names[0], node, ...content });
  try {
    await attach(id);
  } catch (failure) {
    // The first failure is the one to report. The daemon refuses to delete the volume if it was attached after all.
    await send('DELETE', `/v1/volumes/${id}`).catch(() => null);
    throw failure;
  }
}

/** @type {(guest: Guest, content: Record<string, any>, cdrom: boolean, done: string) => Promise<void>} */
const attachNew = (guest, content, cdrom, done) =>
  withNewVolume(guest, content, cdrom ? 'cdrom' : 'disk', (volume) => changeWithinReserve(guest, 'POST', 'disks', { volume, cdrom }, done));

/** @type {(disk: Disk, size: number | undefined) => Promise<void>} */
async function grow(disk, size) {
  const typed = await ask({
    title: `Grow ${disk.id}`, yes: 'Grow disk', input: 'New size (GiB)',
    text: `Volume ${disk.volume.name} has ${bytes(size)}, and cannot shrink again. Afterwards, grow the partition and file system in the guest.`,
  });
  if (typed === null) return;
  const wanted = sizeOf(typed);
  if (!Number.isSafeInteger(wanted) || wanted <= 0) throw new Failure({ message: `"${typed}" is not a valid size`, fix: 'enter a number of GiB, such as 20 or 1.5' });
  await act('PUT', `/v1/volumes/${disk.volume.id}/size`, { size_bytes: wanted }, `Grew ${disk.id} to ${bytes(wanted)}`);
}

/** `role` is set for a disk that the VM needs in order to start. @type {(guest: Guest, disk: Disk, role: string | null) => Promise<void>} */
async function remove(guest, disk, role) {
  const warning = role ? 'The VM may not boot without this disk. ' : guest.node ? 'Unmount it in the guest first, or data may be lost. ' : '';
  const sure = await ask({ title: `Remove ${disk.id} from ${guest.name}?`, text: `${warning}Volume ${disk.volume.name} is kept.${removalDelay(guest)}`, yes: 'Remove disk', danger: true });
  if (sure !== null) await change(guest, 'POST', `remove-device${role ? '?force=true' : ''}`, { id: disk.id }, `Removed ${disk.id} from ${guest.name}`);
}

/** Like `godwit vm eject`, this deletes a volume only if it was created for this CD-ROM. @type {(guest: Guest, disk: Disk) => Promise<void>} */
async function eject(guest, disk) {
  const isCopy = volumeNames(guest, 'cdrom').includes(disk.volume.name);
  const sure = await ask({ title: `Eject ${disk.id} from ${guest.name}?`, text: `Volume ${disk.volume.name} is ${isCopy ? 'deleted. The image that it was copied from is kept' : 'kept'}.${removalDelay(guest)}${isCopy && guest.node ? ' The volume is deleted only if this tab is still open by then.' : ''}`, yes: 'Eject ISO image' });
  if (sure === null) return;
  await change(guest, 'POST', 'remove-device', { id: disk.id }, `Ejected ${disk.id} from ${guest.name}`);
  if (!isCopy) return;
  await until(() => !db.guests.get(guest.id)?.pending?.remove.includes(disk.id));
  // The removal may have been canceled.
  if (!db.guests.get(guest.id)?.disks.some((one) => one.volume.id === disk.volume.id)) await send('DELETE', `/v1/volumes/${disk.volume.id}`);
}

/** @type {(guest: Guest, disk: Disk) => Node} */
function row(guest, disk) {
  const size = db.volumes.get(disk.volume.id)?.size_bytes;
  const boot = guest.disks.find((one) => !one.cdrom && !DEVICE_STATE.has(one.id));
  const role = disk === boot ? 'Boot disk' : DEVICE_STATE.get(disk.id) ?? null;
  const action = (label, run) => button(label, () => reported(run()), { key: label, 'aria-label': `${label} ${disk.id}` });
  return h('tr', { key: disk.id },
    h('th', { scope: 'row' }, disk.id), h('td', {}, disk.volume.name),
    h('td', {}, role ?? (disk.cdrom ? 'CD-ROM' : disk.read_only ? 'Read-only' : 'Data'), guest.pending?.remove.includes(disk.id) ? h('small', { class: 'warn' }, 'Removal pending') : null),
    h('td', { class: 'n' }, bytes(size)),
    h('td', {}, mayOperate(guest) && h('div', { class: 'buttons' },
      disk.read_only || DEVICE_STATE.has(disk.id) ? null : action('Grow', () => grow(disk, size)),
      disk.cdrom ? action('Eject', () => eject(guest, disk)) : role && guest.node ? null : action('Remove', () => remove(guest, disk, role)))));
}

/** Needs the lists of volumes, pools and images. @type {() => (guest: Guest) => Node[]} */
export function diskEditor() {
  const values = { volume: '' }, adding = {}, inserting = {};

  /** @type {(guest: Guest) => Node} */
  function addForm(guest) {
    const free = byName(db.volumes).filter((volume) => projectOf(volume.name) === projectOf(guest.name) && !volume.attached && !volume.holder && !volume.deleting);
    if (!free.some((volume) => volume.id === values.volume)) values.volume = '';
    if (!db.pools.has(values.pool)) values.pool = usualPool(guest);
    const done = `Added a disk to ${guest.name}`;
    const add = () => (values.volume ? changeWithinReserve(guest, 'POST', 'disks', { volume: values.volume }, done)
      : attachNew(guest, { pool: values.pool, size_bytes: sizeOf(values.size) }, false, done));
    return form(adding, 'Add disk', add, h('div', { class: 'entries' },
      entry('Volume', choice(values, 'volume', [['', 'New, empty'], ...free.map((one) => [one.id, `${one.name}, ${bytes(one.size_bytes)}${one.node ? `, on ${one.node.name}` : ''}`])])),
      values.volume ? null : [
        entry('Size (GiB)', text(values, 'size', { type: 'number', min: 0.001, step: 'any', required: true })),
        db.pools.size > 1 ? entry('Pool', choice(values, 'pool', byName(db.pools).map((pool) => [pool.id, `${pool.name}, ${pool.kind}`]))) : null,
      ]));
  }

  /** @type {(guest: Guest) => Node} */
  function insertForm(guest) {
    const images = byName(db.images).filter(mayOperate);
    if (!images.length) return h('p', { class: 'empty' }, 'To insert an ISO image, ', h('a', { href: '#/new/image' }, 'add it'), ' first.');
    const insert = (tell) => {
      tell('Copying the image…');
      return attachNew(guest, { pool: usualPool(guest), size_bytes: 0, image: values.image }, true, `Inserted an ISO image into ${guest.name}`);
    };
    // The API does not say which images are ISO images, so none is preselected.
    const select = choice(values, 'image', [['', 'Choose an image'], ...images.map((image) => [image.id, `${image.name}, ${bytes(image.size_bytes)}`])]);
    select.required = true;
    return form(inserting, 'Insert ISO image', insert, entry('ISO image', select));
  }

  return (guest) => [
    guest.disks.length ? table(['Disk', 'Volume', 'Use', 'Size', ''], guest.disks.map((disk) => row(guest, disk)), ['Size']) : h('p', { class: 'empty' }, 'No disks.'),
    mayOperate(guest) && [addForm(guest), insertForm(guest)],
  ];
}
