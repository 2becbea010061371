// @ts-check
// The tab "Access" of a VM's page: passwords and SSH keys through the guest agent, and a rescue boot.

import { mayOperate } from '../access.js';
import { Failure, send } from '../api.js';
import { h } from '../dom.js';
import { choice, entry, form, lines, text } from '../form.js';
import { bytes } from '../format.js';
import { db, need, until } from '../store.js';
import { act, ask, button, byName, say, to } from '../ui.js';
import { withNewVolume, usualPool } from './disks.js';

/** @typedef {Record<string, any>} Guest */

/** @type {(guest: Guest) => Promise<void>} */
async function stop(guest) {
  await send('POST', `/v1/guests/${guest.id}/stop`);
  await until(() => !db.guests.get(guest.id)?.node);
}

/** Fails before the VM is shut down, if it could not boot the rescue system. @type {(guest: Guest, request: object) => Promise<void>} */
async function rehearse(guest, request) {
  const dryRun = `/v1/dry-runs/${(await send('POST', '/v1/dry-runs')).id}`;
  /** @type {(action: string, body?: object) => Promise<unknown>} */
  const attempt = (action, body) => send('POST', `${dryRun}/requests?${new URLSearchParams({ method: 'POST', path: `/v1/guests/${guest.id}/${action}` })}`, body);
  try {
    if (guest.node) await attempt('stop');
    await attempt('rescue', request);
    await attempt('start', {});
  } finally {
    await send('DELETE', dryRun);
  }
}

/** @type {() => (guest: Guest) => Node} */
export function accessTab() {
  /** @type {Record<string, string>} */
  const values = { user: 'root', keyUser: 'root' };
  const views = { password: {}, keys: {}, rescue: {} };

  /** Without the reset, the empty field would be marked as invalid, and one with the focus would keep its text. @type {(name: string) => void} */
  function clear(name) {
    values[name] = '';
    document.querySelector(`.guest-access [name=${name}]`)?.closest('form')?.reset();
  }

  /** @type {(guest: Guest) => Node | Node[]} */
  function credentials({ id, name, guest_agent, node }) {
    if (!guest_agent) return h('p', { class: 'empty' }, 'This VM has no channel for the guest agent. Turn on “Guest agent” in its ', h('a', { href: `${to.guest({ name })}/settings` }, 'settings'), ', and reboot it.');
    if (!node) return h('p', { class: 'empty' }, 'Start the VM to set a password or to add an SSH key.');
    const setPassword = async () => {
      await send('PUT', `/v1/guests/${id}/password`, { user: values.user, password: values.password });
      clear('password');
      say(`Set the password of ${values.user} in ${name}`);
    };
    const addKeys = async () => {
      await send('POST', `/v1/guests/${id}/ssh-keys`, { user: values.keyUser, keys: [values.keys] });
      clear('keys');
      say(`Authorized the keys for ${values.keyUser} in ${name}`);
    };
    return [
      h('p', { class: 'hint' }, 'These need qemu-guest-agent in the guest, but no network.'),
      form(views.password, 'Set password', setPassword, entry('User', text(values, 'user', { required: true })),
        entry('New password', text(values, 'password', { required: true, type: 'password', autocomplete: 'new-password' }))),
      form(views.keys, 'Add SSH keys', addKeys, entry('User for the keys', text(values, 'keyUser', { required: true })),
        entry('Public keys', lines(values, 'keys', { required: true }), 'One per line. The user keeps the other keys.')),
    ];
  }

  /** @type {(guest: Guest) => Node | Node[]} */
  function rescue(guest) {
    const path = `/v1/guests/${guest.id}`;
    if (guest.rescue) {
      return guest.node ? h('p', {}, 'The VM is in a rescue boot; use its screen or console. Stop or Reboot gives it its own configuration back.')
        : [h('p', {}, 'The VM boots the rescue system at its next start.'), button('Cancel rescue boot', () => act('DELETE', `${path}/rescue`, null, `Canceled the rescue boot of ${guest.name}`))];
    }
    /** @type {Record<string, any>[]} */
    const images = byName(db.images).filter(mayOperate);
    if (!images.length) return h('p', { class: 'empty' }, 'To boot a rescue system, ', h('a', { href: '#/new/image' }, 'add its ISO image'), ' first.');
    /** @type {(report: (doing: string) => void) => Promise<void>} */
    const boot = async (report) => {
      // An image without a UEFI boot loader may still have one for a BIOS.
      const needsBios = db.images.get(values.image)?.startup === 'nothing';
      if (needsBios && values.firmware === 'uefi') throw new Failure({ message: 'the image has no UEFI boot loader', fix: 'choose the firmware Automatic' });
      const question = { title: `Shut down ${guest.name} for a rescue boot?`, text: 'Its power button is pressed. If it is still running after its grace period, its power is cut.', yes: 'Shut down and boot', danger: true };
      if (guest.node && await ask(question) === null) return;
      const firmware = values.firmware || (needsBios ? 'bios' : undefined);
      report('Copying the image…');
      await withNewVolume(guest, { pool: usualPool(guest), size_bytes: 0, image: values.image }, 'cdrom', async (/** @type {string} */ volume) => {
        const request = { volume, delete_volume: true, firmware };
        await rehearse(guest, request);
        report('Shutting down…');
        if (guest.node) await stop(guest);
        await send('POST', `${path}/rescue`, request);
      });
      await send('POST', `${path}/start`, {});
      say(`${guest.name} is booting the rescue system`);
    };
    const select = choice(values, 'image', [['', 'Choose an image'], ...images.map((image) => [image.id, `${image.name}, ${bytes(image.size_bytes)}`])]);
    select.required = true;
    return form(views.rescue, 'Boot rescue system', boot, entry('ISO image', select, 'It boots once, with the VM’s disks attached'),
      entry('Firmware', choice(values, 'firmware', [['', 'Automatic'], ['uefi', 'UEFI'], ['bios', 'BIOS']])));
  }

  return (guest) => (need('images', 'volumes', 'pools') ? h('div', { key: 'access', class: 'guest-access' },
    h('section', {}, h('h2', {}, 'Password and SSH keys'), credentials(guest)),
    h('section', {}, h('h2', {}, 'Rescue boot'), rescue(guest))) : h('p', { class: 'empty' }, 'Loading…'));
}
