// Replaces the VMs and their usage in a page of a real cluster, for states and numbers that real VMs cannot have in a test.

const PAGE = 1000;
const HOUR_MS = 3_600_000;

/** VM `n` has a backup that is `n` hours old. Even ones are on a NAT network, and odd ones on a bridge. @type {(n: number) => Record<string, any>} */
function vm(n) {
  const id = `00000000-0000-4000-8000-${String(n).padStart(12, '0')}`, time = new Date(Date.now() - n * HOUR_MS).toISOString(), survives = n % 3 === 2;
  const mac = `52:54:00:00:${[n >> 8, n & 255].map((part) => part.toString(16).padStart(2, '0')).join(':')}`;
  return {
    id, name: `vm-${n}`, revision: 1, generation: 1, epoch: 1, created: time, observed: time, state: 'running', intent: 'running', vcpus: 1 + (n % 4), memory_bytes: (1 + (n % 8)) * 2 ** 30,
    boot: { kernel: 'disk' }, cpu: 'cluster', huge_pages: 'none', rng: true, failed_on: [], node_selector: {}, hardware: { hot_plug: true, balloon: true, watchdog: true },
    node: { id: `node-${n % 50}`, name: `host-${n % 50}` }, labels: { tier: n % 2 ? 'web' : 'db', team: `team-${n % 20}` },
    disks: ['system', 'seed'].map((name) => ({ id: name, read_only: name === 'seed', volume: { id, name: `vm-${n}-${name}` } })),
    networks: [{ id: 'net0', mac, network: { id, name: n % 2 ? 'lan' : 'default' }, anti_spoofing: true, host_isolation: true, address: n % 2 ? undefined : `10.86.${n >> 8}.${n & 255}` }],
    failover: n % 3 ? { restart: { priority: 0 } } : 'never',
    protection: { survives_node_loss: survives, summary: { outcome: survives ? 'ok' : 'warning', headline: survives ? 'yes' : 'no', detail: survives ? 'another node would restart it' : 'it has no replica' } },
    backup: n % 6 ? { last_success: time, last_error: n % 5 ? undefined : 'the target is full' } : undefined,
  };
}

/**
 * Call it before the page loads. Returns a function that sends the next reading of the usage.
 * @type {(page: import('playwright-core').Page, count: number) => Promise<() => void>}
 */
export async function mockVms(page, count) {
  const vms = Array.from({ length: count }, (_, n) => vm(n));
  // The API orders by name, so that numbers and other values are not in order.
  const listed = vms.toSorted((a, b) => (a.name < b.name ? -1 : 1));
  await page.route('**/v1/guests?*', (route) => {
    const from = Number(new URL(route.request().url()).searchParams.get('after'));
    return route.fulfill({ json: { items: listed.slice(from, from + PAGE), next: from + PAGE < count ? String(from + PAGE) : undefined, revision: 1 } });
  });
  let socket = null, reading = 0;
  const send = () => {
    const scattered = (n) => (n * (1 + 7919 * reading)) % count;
    const guests = Object.fromEntries(vms.map(({ id, networks: [{ mac, address }] }, n) => [id, {
      resident_bytes: 2 ** 29, processor_permille: (n * 37 + reading) % 1000, dirty_bytes_per_second: n * 4096,
      read_bytes_per_second: scattered(n) * 2 ** 19, written_bytes_per_second: scattered(n) * 2 ** 19,
      received_bytes_per_second: (count - scattered(n)) * 512, sent_bytes_per_second: (count - scattered(n)) * 512,
      addresses: address ? undefined : { [mac]: [n < 256 ? `192.0.2.${n}` : `2001:db8::${n.toString(16)}`] },
    }]));
    socket.send(JSON.stringify({ type: 'usage', nodes: {}, guests }));
  };
  await page.routeWebSocket(/\/v1\/usage/, (opened) => {
    socket = opened;
    send();
  });
  return () => {
    reading += 1;
    send();
  };
}
