// The tab "Hardware" of a VM's page.

import { mayOperate } from '../access.js';
import { h } from '../dom.js';
import { bytes } from '../format.js';
import { need } from '../store.js';
import { fact, to } from '../ui.js';
import { diskEditor } from './disks.js';
import { nicEditor } from './nics.js';
import { guestMemoryFacts, sizeForm } from './size.js';

const SWITCHES = [['hot_plug', 'Hot plug'], ['balloon', 'Balloon'], ['watchdog', 'Watchdog']];

/** What a viewer sees instead of a form. @type {(pairs: Array<[string, string | number]>) => Node} */
const facts = (pairs) => h('dl', { class: 'facts list' }, pairs.map(([title, value]) => fact(title, value)));

/** @type {(id: string, title: string, ...content: unknown[]) => Node} */
const section = (id, title, ...content) => h('section', { 'aria-labelledby': id }, h('h2', { id }, title), content);

/** @type {() => (guest: import('./change.js').Guest) => Node} */
export function hardwareTab() {
  const size = sizeForm(), disks = diskEditor(), nics = nicEditor();
  return (guest) => {
    if (!need('volumes', 'pools', 'images', 'networks')) return h('p', { class: 'empty' }, 'Loading…');
    const memory = guestMemoryFacts(guest);
    return h('div', { key: 'hardware', class: 'columns hardware' },
      h('div', {},
        section('size', 'vCPUs and memory', mayOperate(guest) ? size(guest) : facts([['vCPUs', guest.vcpus], ['Memory', bytes(guest.memory_bytes)]]), memory.length ? h('dl', { class: 'facts list' }, memory) : null),
        section('disks', 'Disks', disks(guest)),
        section('nics', 'NICs', nics(guest))),
      h('div', { class: 'aside' }, section('options', 'Options', facts(SWITCHES.map(([key, title]) => [title, guest.hardware?.[key] ? 'Enabled' : 'Disabled'])),
        h('p', {}, h('a', { href: `${to.guest(guest)}/settings` }, 'All settings')))));
  };
}
