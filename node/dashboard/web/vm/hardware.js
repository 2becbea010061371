// The tab "Hardware" of a VM's page.

import { h } from '../dom.js';
import { need } from '../store.js';
import { diskEditor } from './disks.js';
import { nicEditor } from './nics.js';
import { optionsForm } from './options.js';
import { guestMemoryFacts, sizeForm } from './size.js';

/** @type {(id: string, title: string, ...content: unknown[]) => Node} */
const section = (id, title, ...content) => h('section', { 'aria-labelledby': id }, h('h2', { id }, title), content);

/** @type {() => (guest: import('./change.js').Guest) => Node} */
export function hardwareTab() {
  const size = sizeForm(), disks = diskEditor(), nics = nicEditor(), options = optionsForm();
  return (guest) => {
    if (!need('volumes', 'pools', 'images', 'networks')) return h('p', { class: 'empty' }, 'Loading…');
    const memory = guestMemoryFacts(guest);
    return h('div', { key: 'hardware', class: 'columns hardware' },
      h('div', {},
        section('size', 'vCPUs and memory', size(guest), memory.length ? h('dl', { class: 'facts list' }, memory) : null),
        section('disks', 'Disks', disks(guest)),
        section('nics', 'NICs', nics(guest))),
      h('div', { class: 'aside' }, section('options', 'Options', options(guest))));
  };
}
