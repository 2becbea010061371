// Rules: which guests run together, apart, or on which nodes.

import { may } from '../access.js';
import { h } from '../dom.js';
import { db, need } from '../store.js';
import { act, ask, button, byName, labelTags, pageButton } from '../ui.js';

function sentence({ guests, rule }) {
  const who = [Object.keys(guests).length ? 'VMs with ' : 'All VMs', labelTags(guests)];
  const [[kind, what]] = Object.entries(rule);
  if (kind === 'node-affinity') return [who, ' run on nodes with ', labelTags(what.nodes)];
  const scope = what.scope === 'node' ? 'node' : 'failure domain';
  return [who, kind === 'affinity' ? ` share one ${scope} (affinity)` : ` use separate ${scope}s (anti-affinity)`];
}

async function remove(rule) {
  const sure = await ask({ title: `Delete rule ${rule.name}?`, text: 'VMs stay on their current nodes. The rule will not apply to future placements.', yes: 'Delete rule', danger: true });
  if (sure !== null) act('DELETE', `/v1/rules/${rule.id}`, null, `Deleted rule ${rule.name}`);
}

export default function rules() {
  return {
    title: 'Rules',
    render() {
      if (!need('rules')) return h('p', { class: 'empty' }, 'Loading…');
      const all = byName(db.rules);
      return h('div', { class: 'page' },
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, 'Rules'), h('p', {}, 'The scheduler applies these rules when it places a VM. A new rule does not move running VMs.')),
          pageButton('#/new/rule', 'New rule')),
        all.length ? h('ul', { class: 'rows' }, all.map((rule) => h('li', { key: rule.id }, h('div', {}, h('b', {}, rule.name), h('p', {}, sentence(rule)),
          h('small', {}, rule.strength === 'required' ? 'Required' : `Preferred, weight ${rule.strength.preferred.weight}`)),
        may('operator') && button('Delete', () => remove(rule), { 'aria-label': `Delete rule ${rule.name}` })))) : h('p', { class: 'empty' }, 'No rules yet. VMs are placed on any node with free capacity.'));
    },
  };
}
