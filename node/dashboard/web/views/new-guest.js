// A new guest: what it is to be, and where the scheduler would put it.

import { may, mayOperate } from '../access.js';
import { advice } from '../advice.js';
import { send } from '../api.js';
import { h } from '../dom.js';
import { choice, entry, form, labels, lines, sizeOf, text } from '../form.js';
import { bytes } from '../format.js';
import { makeGuest, requestFor } from '../make-guest.js';
import { projectNameEntry, storedName } from '../projects.js';
import { changed, db, learn, need } from '../store.js';
import { icon, say, to } from '../ui.js';
import { moreSettings } from '../vm/settings.js';

const usual = (map) => [...map.values()].find((one) => one.name === 'default') ?? [...map.values()][0];
const pairs = (map, told = () => '') => [...map.values()].map((one) => [one.id, `${one.name}${told(one)}`]);

const FIRMWARE = [['', 'Automatic'], ['auto', 'UEFI'], ['bios', 'BIOS']];
/** What "Automatic" means, by the image's `startup`. */
const AUTOMATIC = {
  kernel: 'Boots the image\'s kernel directly. Choose UEFI or BIOS to give the VM a screen.',
  firmware: 'Uses UEFI, because no kernel can be extracted from the image.',
  nothing: 'Uses BIOS, because the image has no readable kernel or UEFI boot loader. A data image does not boot.',
};

const RANK = { chosen: 0, fits: 1, rejected: 2 };

/** @type {(values: Record<string, string>) => Node | null} */
function loginWarning({ key, password, network }) {
  if (password || (key.trim() && network)) return null;
  const cause = key.trim() ? 'An SSH key needs a network, and there is no password' : 'There is no SSH key and no password';
  return h('p', { key: 'login', class: 'note warn', role: 'status' }, icon('warn'), `${cause}, so nobody can log in to this VM, unless its image has an account of its own.`);
}

export default function newGuest(_, query) {
  const values = { vcpus: 1, memory: 1, failover: 'never', firmware: '', key: localStorage.getItem('ssh-key') ?? '' };
  const view = { values, told: null, asked: '' }, more = moreSettings();

  function begin() {
    const images = [...db.images.values()].filter((one) => mayOperate(one) && one.startup !== 'nothing');
    const network = usual(db.networks);
    // A guest with a card on a network that no node has would run nowhere.
    Object.assign(values, { image: (db.images.get(query.get('image')) ?? images[0])?.id ?? '', pool: usual(db.pools)?.id ?? '', network: network?.nodes.length ? network.id : '', node: '' });
    view.begun = true;
  }

  const wanted = () => ({
    name: storedName({ ...values, name: values.name || 'new' }), vcpus: Number(values.vcpus), memory: sizeOf(values.memory), labels: labels(values.labels),
    failover: values.failover === 'never' ? 'never' : { restart: { priority: Number(values.failover) || 0 } }, standby: values.failover === 'standby',
    network: values.network, node: values.node, image: db.images.get(values.image), pool: db.pools.get(values.pool),
    disk: values.disk ? sizeOf(values.disk) : null, firmware: values.firmware, isInstaller: Boolean(values.installer), more,
    seed: { ssh_keys: values.key.split('\n').map((key) => key.trim()).filter(Boolean), ...(values.password ? { password: values.password } : {}) },
  });

  /** Asks the scheduler when the form has rested for a moment. */
  let timer;
  function explain() {
    let request;
    try {
      request = requestFor(wanted());
    } catch {
      return;
    }
    const asked = JSON.stringify([request, db.revision]);
    if (asked === view.asked) return;
    view.asked = asked;
    clearTimeout(timer);
    timer = setTimeout(async () => {
      view.told = await send('POST', '/v1/guests/explain', request).catch(() => null);
      changed();
    }, 400);
  }

  const make = async (tell) => {
    const made = await makeGuest(wanted(), tell);
    learn('guests', made.object);
    if (values.key) localStorage.setItem('ssh-key', values.key);
    say(made.warnings?.length ? made.warnings.join(' ') : `Created VM ${values.name}`, null, [{ kind: 'guest', id: made.id }]);
    location.hash = to.guest(made.object ?? wanted());
  };

  function placement() {
    const { told } = view;
    if (!told) return h('p', { class: 'empty' }, 'Checking placement…');
    return [
      told.chosen ? null : h('p', { class: 'note warn' }, h('span', {}, 'No node can run this VM. ', told.remedies.length ? advice(`Suggested fix: ${told.remedies.join('; or ')}.`) : null)),
      h('ul', { class: 'rows' }, [...told.nodes].sort((a, b) => RANK[a.verdict] - RANK[b.verdict]).map((one) => h('li', { key: one.id }, icon(one.verdict === 'rejected' ? 'bad' : one.verdict === 'chosen' ? 'ok' : 'off'),
        h('div', {}, h('b', {}, one.name), h('small', {}, advice(one.reasons.join(', '))))))),
    ];
  }

  return {
    title: 'New VM',
    close: () => clearTimeout(timer),
    render() {
      if (!need('images', 'pools', 'networks')) return h('p', { class: 'empty' }, 'Loading…');
      if (!view.begun) begin();
      const nameFields = projectNameEntry(values);
      // An image whose kernel boots directly is no ISO image.
      if (!db.images.get(values.image)?.startup) values.installer = '';
      explain();
      const image = db.images.get(values.image), pool = db.pools.get(values.pool);
      const images = [...db.images.values()].filter(mayOperate).map((one) => [one.id, `${one.name}, ${bytes(one.size_bytes)}${one.startup === 'nothing' ? ' (BIOS only, or not bootable)' : ''}`]);
      const isLocal = image && pool?.kind === 'local';
      return h('div', { class: 'page' },
        h('p', { class: 'up' }, h('a', { href: '#/guests' }, 'VMs')),
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, 'New VM'),
          h('p', {}, 'To bring a VM from libvirt, Proxmox or VMware, run ', h('code', {}, 'godwit vm import'), ' on the machine that has its files.'))),
        h('div', { class: 'columns' },
          form(view, 'Create and start', make,
            nameFields,
            entry('Image', choice(values, 'image', [...images, ['', 'Built-in test guest']]),
              images.length ? null : [h('a', { href: '#/new/image' }, 'Add an image'), ' to run a distribution']),
            image ? [
              image.startup ? entry('Use the image as', choice(values, 'installer', [['', 'System disk'], ['yes', 'Installer: a CD-ROM beside an empty disk']])) : null,
              entry('Firmware', choice(values, 'firmware', FIRMWARE), values.firmware ? null : AUTOMATIC[image.startup ?? 'kernel']),
            ] : null,
            image && !values.installer ? [
              entry('SSH key', lines(values, 'key', { placeholder: 'ssh-ed25519 AAAA… you@example' }), ['One public key per line, for example from ', h('code', {}, '~/.ssh/id_ed25519.pub')]),
              entry('Password', text(values, 'password', { type: 'password', autocomplete: 'new-password' }),
                `For console login as ${image.provisioning?.default_user ?? 'the default user'}. Without a password, you can log in only with an SSH key.`),
            ] : null,
            h('div', { class: 'entries' },
              entry('vCPUs', text(values, 'vcpus', { type: 'number', min: 1, max: 64, required: true })),
              entry('Memory (GiB)', text(values, 'memory', { type: 'number', min: 0.0625, step: 'any', required: true })),
              image ? entry('Disk size (GiB)', text(values, 'disk', { type: 'number', min: 0.1, step: 'any', placeholder: Math.max(10, Math.ceil(image.size_bytes / 2 ** 30)) })) : null),
            db.pools.size > 1 && image ? entry('Pool', choice(values, 'pool', pairs(db.pools, (one) => `, ${one.kind}`))) : null,
            entry('Network', choice(values, 'network', [...pairs(db.networks, (one) => (one.nodes.length ? '' : ' (not available on any node)')), ['', 'None']])),
            entry('Failover (HA)', choice(values, 'failover', [['never', 'Disabled: wait for the node to return'],
              ...(may('operator') ? [['10', 'Restart on another node'], ['100', 'Restart on another node, high priority']] : [['0', 'Restart on another node']]),
              ['standby', 'Standby: continue on another node']]),
              isLocal && values.failover !== 'never' ? (pool.nodes.length < 2 ? `Failover needs a second node with pool ${pool.name}` : 'Its disks get a second replica. The VM is protected once that copy is in sync.') : null),
            entry('Node', choice(values, 'node', [['', 'Automatic (best fit)'], ...pairs(db.nodes).filter(([id]) => !db.nodes.get(id).witness)])),
            entry('Labels', text(values, 'labels', { placeholder: 'app=web tier=front' }), 'Placement rules select VMs by label'),
            more.render(),
            image && !values.installer ? loginWarning(values) : null),
          h('section', { class: 'aside', 'aria-labelledby': 'place' }, h('h2', { id: 'place' }, 'Placement preview'), placement())));
    },
  };
}
