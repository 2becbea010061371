// A VM's vCPUs and memory, and the migration that a larger size may need.

import { may } from '../access.js';
import { Failure, get, send } from '../api.js';
import { h } from '../dom.js';
import { entry, form, text } from '../form.js';
import { bytes } from '../format.js';
import { outcome } from '../operation.js';
import { db } from '../store.js';
import { ask, fact, say, sentence } from '../ui.js';
import { Draft, changeWithinReserve, inGib, memoryOf, withinReserve } from './change.js';

/** @typedef {import('./change.js').Guest} Guest */
/** @typedef {{vcpus?: number, memory_bytes?: number}} Size */

/** @type {(guest: Guest, size: Size) => Promise<void>} */
const setSize = (guest, size) => changeWithinReserve(guest, 'PUT', 'size', size, `Resized ${guest.name}`);

/** Offers to migrate the VM if its node is too small. @type {(guest: Guest, size: Size, tell: (step: string) => void) => Promise<void>} */
async function resize(guest, size, tell) {
  try {
    return await setSize(guest, size);
  } catch (failure) {
    if (failure.name !== 'Unschedulable' || !guest.node || !may('operator')) throw failure;
    const { vcpus, memory_bytes } = { ...(guest.pending ?? guest), ...size };
    const { chosen, nodes } = await get(`/v1/guests/${guest.id}/explain?vcpus=${vcpus}&memory_bytes=${memory_bytes}`);
    if (!chosen || chosen.id === guest.node.id) {
      const others = nodes.filter((node) => node.id !== guest.node.id).map((node) => `${node.name}: ${node.reasons.join(', ') || 'not eligible'}`);
      throw new Failure({ message: failure.message, causes: [...failure.causes, ...others], fix: 'choose a smaller size, or free capacity on a node' });
    }
    const isByCluster = db.cluster.feature_level >= 4;
    const sure = await ask({
      title: `Migrate ${guest.name} to ${chosen.name}?`, yes: 'Migrate and resize',
      text: `${sentence(failure.message)} The new size fits on ${chosen.name}.${isByCluster ? '' : ' Keep the dashboard open: it resizes the VM after the migration.'}`,
    });
    if (sure === null) throw failure;
    tell(`Migrating to ${chosen.name}…`);
    if (isByCluster) return migrateWithSize(guest, chosen, size);
    await migrate(guest, chosen);
  }
  await setSize(guest, size);
}

/** The cluster does both steps, so this only reports the result. @type {(guest: Guest, target: {id: string}, size: Size) => Promise<void>} */
async function migrateWithSize(guest, target, size) {
  const { id } = await withinReserve((query) => send('POST', `/v1/guests/${guest.id}/migrate${query}`, { target: target.id, size }));
  const failure = await outcome('migrations', id);
  if (failure) throw new Failure(failure);
  say(db.guests.get(guest.id)?.pending ? `Requested a change to ${guest.name}` : `Resized ${guest.name}`);
}

/** For clusters below feature level 4. Returns when the VM can be changed on `target`. @type {(guest: Guest, target: {id: string, name: string}) => Promise<void>} */
async function migrate(guest, target) {
  const { id } = await send('POST', `/v1/guests/${guest.id}/migrate`, { target: target.id });
  const failure = await outcome('migrations', id);
  if (failure) throw new Failure({ message: `the VM was not resized, because its migration to ${target.name} was aborted`, causes: [failure.message] });
}

/** @type {() => (guest: Guest) => Node} */
export function sizeForm() {
  const draft = new Draft(), view = {};
  return (guest) => {
    const { vcpus, memory_bytes: memory } = guest.pending ?? guest;
    draft.follow({ vcpus: String(vcpus), memory_bytes: inGib(memory) }, false);
    const { hot_plug: hasHotPlug, max_vcpus: maxVcpus, max_memory_bytes: maxMemory } = guest.hardware ?? {};
    const hint = (now, most) => guest.node && `Now ${now}; ${hasHotPlug ? `up to ${most} without a restart` : 'a change needs a restart'}`;
    return form(view, 'Resize', (tell) => draft.save({ vcpus: Number, memory_bytes: memoryOf }, (size) => resize(guest, size, tell)),
      h('div', { class: 'entries' },
        entry('vCPUs', text(draft.values, 'vcpus', { type: 'number', min: 1, max: 64, required: true }), hint(guest.vcpus, maxVcpus)),
        entry('Memory (GiB)', text(draft.values, 'memory_bytes', { type: 'number', min: 0.015, step: 'any', required: true }), hint(bytes(guest.memory_bytes), bytes(maxMemory)))));
  };
}

/** What the balloon driver reports, as entries of a list of facts. @type {(guest: Guest) => Node[]} */
export function guestMemoryFacts(guest) {
  const memory = db.usage.guests[guest.id]?.guest_memory;
  if (!memory) return [];
  return [
    fact('Guest memory', `${bytes(memory.available_bytes)} available`, h('small', {}, `of ${bytes(memory.total_bytes)}, as reported by the guest`)),
    ...(memory.balloon_bytes ? [fact('Balloon', bytes(memory.balloon_bytes), h('small', {}, 'reclaimed by the node'))] : []),
  ];
}
