// Import this first: as root it runs the script again, in a network namespace of its own. Root's nodes make a bridge and
// firewall rules, which outlive them.
import { spawnSync } from 'node:child_process';

const inside = (command, options) =>
  spawnSync('unshare', ['--net', 'sh', '-c', 'ip link set lo up && exec "$@"', 'sh', ...command], options);

if (process.getuid() === 0 && !process.env.GODWIT_OWN_NETWORK && inside(['true']).status === 0) {
  const env = { ...process.env, GODWIT_OWN_NETWORK: '1' };
  process.exit(inside(process.argv, { env, stdio: 'inherit' }).status ?? 1);
}
