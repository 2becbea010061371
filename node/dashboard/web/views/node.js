// A node: what it has, who is on it, and what can be done with it.

import { may } from '../access.js';
import { advice } from '../advice.js';
import { h } from '../dom.js';
import { bytes, count, percent } from '../format.js';
import { aboard, berths } from '../memory-strip.js';
import { loadCharts } from '../history.js';
import { roll } from '../roll.js';
import { db, derived } from '../store.js';
import { act, ask, assessment, button, datedState, fact, icon, nodeState, sentence, stateOf, to } from '../ui.js';

export default function node([name]) {
  const charts = loadCharts(() => `/v1/nodes/${encodeURIComponent(name)}`);
  const details = derived(`/v1/nodes/${encodeURIComponent(name)}?stale=true`);
  return {
    title: name,
    render() {
      const one = [...db.nodes.values()].find((found) => found.name === name || found.id === name);
      if (!one) return h('div', { class: 'empty' }, h('h1', { tabindex: -1 }, `Node ${name} not found`), h('p', {}, h('a', { href: '#/' }, 'Overview')));
      const guests = [...db.guests.values()];
      const all = aboard(one, guests);
      const usage = db.usage.nodes[one.id];
      const now = nodeState(one);
      const failover = details()?.failover;
      const { cluster } = db;
      const role = cluster.leader?.id === one.id ? 'Leader' : cluster.voters.some((voter) => voter.id === one.id) ? 'Voter' : 'Non-voter';
      const path = `/v1/nodes/${encodeURIComponent(one.name)}`;
      const reason = one.scheduling.cordoned?.reason;
      const cordon = async () => {
        const why = await ask({ title: `Cordon ${one.name}?`, text: 'No VM will start on this node, migrate to it or fail over to it until you uncordon it. Its running VMs keep running.', yes: 'Cordon node', input: 'Reason (visible to other users)' });
        if (why !== null) act('POST', `${path}/cordon`, { reason: why }, `Cordoned ${one.name}`);
      };
      return h('div', { class: 'page' },
        h('p', { class: 'up' }, h('a', { href: '#/' }, 'Nodes')),
        h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, one.name), h('p', {}, datedState(now, one), reason ? ` ${reason}` : '')),
          h('div', { class: 'buttons' },
            may('operator') && now === 'ready' && !one.witness ? button('Cordon', cordon, { title: 'Stop placing new VMs on this node; existing VMs keep running' }) : null,
            may('operator') && now === 'cordoned' ? button('Uncordon', () => act('POST', `${path}/uncordon`, null, `Uncordoned ${one.name}`)) : null,
            one.state === 'ready' ? h('a', { class: 'button primary', href: `${to.node(one)}/drain` }, now === 'draining' ? 'View drain' : 'Plan drain') : null)),
        (one.conditions ?? []).map(({ message }) => h('p', { class: 'note warn' }, icon('warn'), h('span', {}, advice(sentence(message), [{ kind: 'node', id: one.id }])))),
        roll(),
        one.witness ? null : berths(one, all, usage),
        one.witness ? null : h('dl', { class: 'facts strip' },
          fact('Allocated memory', h('b', {}, percent(one.used_memory_bytes / one.memory_bytes)), h('small', {}, `${bytes(one.used_memory_bytes)} of ${bytes(one.memory_bytes)}`)),
          fact('Allocated vCPUs', h('b', {}, one.used_vcpus), h('small', {}, `on ${count(one.cpus, 'CPU')}`)),
          usage ? fact('Memory in use', h('b', {}, percent(1 - usage.available_bytes / one.memory_bytes)), h('small', {}, `load ${(usage.load_permille / 1000).toFixed(1)}`)) : null,
          failover ? assessment('Failover capacity', failover) : null),
        charts('CPU wait, disk and network are totals of the VMs on this node.'),
        h('div', { class: 'columns' },
          h('section', { 'aria-labelledby': 'on' }, h('h2', { id: 'on' }, 'VMs'),
            all.length ? h('table', { class: 'plain' }, h('thead', {}, h('tr', {}, ['VM', 'State', 'Memory', 'vCPUs'].map((text, n) => h('th', { scope: 'col', class: n > 1 ? 'n' : '' }, text)))),
              h('tbody', {}, all.map(({ guest, how }) => h('tr', { key: guest.id }, h('th', { scope: 'row' }, h('a', { href: to.guest(guest) }, guest.name)),
                h('td', {}, datedState(stateOf(guest), guest), how === 'comes' ? ' to this node' : how === 'leaves' ? ` to ${guest.moving.target.name}` : ''), h('td', { class: 'n' }, bytes(guest.memory_bytes)), h('td', { class: 'n' }, guest.vcpus)))))
              : h('p', { class: 'empty' }, one.witness ? 'This node is a witness: it helps to form a quorum, and runs no VMs.' : 'No VMs on this node.')),
          h('section', { class: 'aside', 'aria-labelledby': 'about' }, h('h2', { id: 'about' }, 'Details'),
            h('dl', { class: 'facts list' }, fact('Raft role', one.witness ? `${role} (witness)` : role), fact('Address', h('span', { class: 'mono' }, one.address)), fact('Failure domain', one.failure_domain || 'none'),
              one.witness ? null : fact('CPU', one.cpu_level ?? one.cpu_vendor, one.processor === 'software' ? h('small', {}, 'software emulation (no KVM): VMs run many times slower') : null), fact('Pools', one.pools.map((pool) => pool.name).join(', ') || 'none'), fact('Networks', one.networks.map((net) => net.name).join(', ') || 'none'),
              fact('Labels', Object.entries(one.labels).map(([key, value]) => h('span', { class: 'label' }, h('span', {}, `${key}=`), value)))))));
    },
  };
}
