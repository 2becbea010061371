// Makes a guest from an image, as `godwit vm create --image` does: a disk with the content of the image, a small one that
// cloud-init reads, and the guest. What was made is deleted when a later step fails.

import { Failure, send } from './api.js';
import { GIB } from './form.js';
import { localName } from './format.js';
import { db } from './store.js';

/** The least size of a disk with a system, unless another one is asked for. */
const SMALLEST = 10 * GIB;
const UEFI_VARIABLES = 2 ** 20;

/** The firmware that an image needs, by its `startup`. The import does not look for a BIOS boot loader, so only trying tells. */
const FIRMWARE = { firmware: 'auto', nothing: 'bios' };

/** The guest itself, without its disks. */
export function requestFor({ name, vcpus, memory, labels, failover, standby, network, node, image, firmware: chosen, more }) {
  const firmware = chosen || FIRMWARE[image?.startup];
  const boot = !image ? {} : firmware ? { firmware } : { boot: { kernel: 'disk' } };
  const request = {
    name, vcpus, memory_bytes: memory, failover, ...boot,
    labels: image ? { image: localName(image.name), ...labels } : labels,
    networks: network ? [{ network }] : [],
    ...(image && db.cluster.feature_level >= 3 ? { guest_agent: true } : {}),
    ...(standby ? { standby } : {}),
    ...(node ? { node } : {}),
  };
  more?.addTo(request);
  return request;
}

/** The node on whose disks the guest's are made, where nodes do not share them. */
async function nodeFor(request, pool) {
  if (request.node) return request.node;
  const told = await send('POST', '/v1/guests/explain', request);
  const has = (id) => pool.nodes.some((node) => node.id === id);
  // The scheduler does not know yet that the guest needs this pool.
  const found = told.chosen && has(told.chosen.id) ? told.chosen : told.nodes.find((one) => one.score && has(one.id));
  if (found) return found.id;
  const causes = told.nodes.map((one) => `${one.name}: ${one.score ? `pool ${pool.name} is not available on this node` : one.reasons.join(', ') || 'not eligible'}`);
  throw new Failure({ message: `no node can run VM ${request.name}`, causes, fix: told.remedies.join('; or ') || null });
}

/** Makes and starts it; `tell` reports progress. */
export async function makeGuest(wanted, tell) {
  const request = requestFor(wanted);
  const { image, pool, seed, disk, isInstaller } = wanted;
  if (!image) return send('POST', '/v1/guests', request);
  const made = [];
  try {
    const node = pool.kind === 'local' ? await nodeFor(request, pool) : null;
    const make = async (id, props) => {
      const volume = await send('POST', '/v1/volumes', { pool: pool.id, ...(node ? { node } : {}), ...props });
      made.push(volume.id);
      return { volume: volume.id, id, ...(id === 'cdrom0' ? { read_only: true, cdrom: true } : { read_only: id === 'seed' }) };
    };
    tell(`Copying image ${image.name}…`);
    const disks = [await make('system', { name: request.name, size_bytes: disk ?? Math.max(image.size_bytes, SMALLEST), image: isInstaller ? undefined : image.id })];
    let provisioner = image.provisioning?.provisioner;
    // With netplan's default configuration, a guest without a NIC would wait for one.
    if (provisioner === 'cloud-init-netplan' && !wanted.network) provisioner = 'cloud-init';
    if (isInstaller) disks.push(await make('cdrom0', { name: `${request.name}-cdrom`, size_bytes: 0, image: image.id }));
    else disks.push(await make('seed', { name: `${request.name}-seed`, size_bytes: 0, seed: { hostname: localName(request.name), provisioner, ...seed } }));
    if (request.firmware === 'auto') disks.push(await make('uefi-variables', { name: `${request.name}-uefi`, size_bytes: UEFI_VARIABLES }));
    tell('Starting the VM…');
    return await send('POST', '/v1/guests', { ...request, disks });
  } catch (failure) {
    // The first failure is the one to tell; the list of volumes shows what is left.
    for (const id of made) await send('DELETE', `/v1/volumes/${id}`).catch(() => null);
    throw failure;
  }
}
