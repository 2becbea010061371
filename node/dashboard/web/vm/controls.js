// A VM's everyday operations: power, name, delete protection, and its pending change.

import { may, mayOperate } from '../access.js';
import { advice } from '../advice.js';
import { ACTIONS } from '../bulk/actions.js';
import { h } from '../dom.js';
import { act, ask, button, fact, icon, sentence } from '../ui.js';
import { change, reported } from './change.js';

/** @typedef {import('./change.js').Guest} Guest */

/** `MAX_TEXT_BYTES` in proto/src/cluster/limits.rs. */
const MAX_DESCRIPTION = 1024;

const PENDING = {
  applying: ['wait', 'Applying a change'],
  'awaits-guest': ['wait', 'Waiting for the guest'],
  'needs-restart': ['warn', 'Pending until the next start'],
  failed: ['bad', 'A change failed'],
};

/** @type {(guest: Guest) => boolean} */
export const isUp = (guest) => guest.state === 'running' || guest.state === 'paused';

/** The buttons of the page's header. @type {(guest: Guest) => Node[]} */
export function powerButtons(guest) {
  const { name } = guest, path = `/v1/guests/${guest.id}`;
  // With keys, the focus never moves to another action when the buttons change.
  const immediate = (label, action, done) => button(label, () => act('POST', `${path}/${action}`, null, done), { key: label });
  const confirmed = (label, action, done, text) => button(label, async () => {
    if ((await ask({ title: `${label} ${name}?`, text, yes: `${label} VM`, danger: true })) !== null) act('POST', `${path}/${action}`, null, done);
  }, { key: label });

  if (guest.intent === 'stopped' && !guest.node) {
    return [deleteButton(guest), button('Start', () => act('POST', `${path}/start`, {}, `Starting ${name}`), { key: 'Start', class: 'primary' })];
  }
  if (!isUp(guest)) return [];
  if (guest.intent === 'stopped') return [confirmed('Force stop', 'stop?force=true', `Force stopping ${name}`, ACTIONS.forceStop.effect())];
  const stop = confirmed('Stop', 'stop', `Sent a shutdown request to ${name}`, ACTIONS.stop.effect([guest]));
  if (guest.pause_requested) return [immediate('Resume', 'resume', `Resuming ${name}`), stop];
  if (guest.rebooting || guest.moving) return [stop];
  return [
    immediate('Pause', 'pause', `Pausing ${name}`),
    confirmed('Reboot', 'reboot', `Rebooting ${name}`, ACTIONS.reboot.effect([guest])),
    confirmed('Reset', 'reset', `Reset ${name}`, `This is like pressing the reset button. Data not yet written to disk will be lost.${guest.pending ? ' The pending change is not applied.' : ''}`),
    stop,
  ];
}

/** @type {(guest: Guest) => Node} */
function deleteButton(guest) {
  const { id, name, delete_protection: isProtected } = guest;
  const remove = async () => {
    const sure = await ask({ title: `Delete ${name}?`, text: ACTIONS.delete.effect([guest]), yes: 'Delete VM', danger: true });
    if (sure !== null && (await act('DELETE', `/v1/guests/${id}`, null, `Deleted VM ${name}`))) location.hash = '#/guests';
  };
  return button('Delete', remove, { key: 'Delete', disabled: Boolean(isProtected), title: isProtected && 'Delete protection is enabled' });
}

/** @type {(guest: Guest) => Node | false} */
export const upgradeButton = ({ id, name, moving }) => may('operator') && !moving && button('Upgrade', async () => {
  const text = 'The VM moves to a new process on its node, which runs the installed binary. The guest pauses briefly, and does not reboot.';
  if ((await ask({ title: `Upgrade ${name}?`, text, yes: 'Upgrade VM' })) !== null) act('POST', `/v1/guests/${id}/upgrade`, null, `Upgrading ${name}`);
}, { class: 'inline' });

/** @type {(guest: Guest) => Promise<void>} */
async function describe({ id, name, description }) {
  const text = 'One line, such as its purpose and its owner. Everyone who can see the VM can read it.';
  const typed = await ask({ title: `Describe ${name}`, text, yes: 'Save description', input: 'Description', value: description, maxLength: MAX_DESCRIPTION });
  if (typed !== null) act('PATCH', `/v1/guests/${id}/settings`, { description: typed.trim() || null }, `Saved the description of ${name}`);
}

/** The name, description and delete protection, as entries of the VM's details. @type {(guest: Guest) => Node[]} */
export function identityFacts(guest) {
  const rename = async () => {
    const name = (await ask({ title: `Rename ${guest.name}`, text: 'This also changes its DNS name on NAT networks. Its volumes, its backups and the hostname in the guest keep the old name.', yes: 'Rename VM', input: 'New name' }))?.trim();
    if (name) act('PUT', `/v1/guests/${guest.id}/name`, { name }, `Renamed ${guest.name} to ${name}`);
  };
  const enabled = !guest.delete_protection, verb = enabled ? 'Enable' : 'Disable';
  const protect = () => act('PUT', `/v1/guests/${guest.id}/delete-protection`, { enabled }, `${verb}d delete protection for ${guest.name}`);
  return [
    fact('Name', h('div', { class: 'editable' }, guest.name, mayOperate(guest) && button('Rename', rename))),
    fact('Description', h('div', { class: 'editable' }, guest.description ?? h('span', { class: 'quiet' }, 'None'),
      mayOperate(guest) && button('Edit', () => describe(guest), { 'aria-label': 'Edit the description' }))),
    fact('Delete protection', h('div', { class: 'editable' }, enabled ? 'Disabled' : 'Enabled', mayOperate(guest) && button(verb, protect, { 'aria-label': `${verb} delete protection` }))),
  ];
}

/** @type {(guest: Guest) => Node | null} */
export function pendingNote(guest) {
  if (!guest.pending) return null;
  const { status, reason, changes } = guest.pending;
  const [symbol, title] = PENDING[status] ?? ['warn', 'Pending change'];
  const cancel = () => reported(change(guest, 'DELETE', 'pending', null, `Canceled the pending change of ${guest.name}`));
  return h('div', { key: 'pending', class: 'note warn pending', role: 'status' }, icon(symbol),
    h('div', {}, h('b', {}, title), changes.length ? `: ${changes.join(', ')}` : null, h('p', {}, advice(sentence(reason), [{ kind: 'guest', id: guest.id }]))),
    mayOperate(guest) && button('Cancel change', cancel));
}
