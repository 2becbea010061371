// @ts-check
// The peak memory of `vm copy` for 100 MiB and then 1 GiB, with the Debian image in GODWIT_CLOUD_IMAGE. It needs GNU time.
import './own-network.mjs';

import { execFileSync } from 'node:child_process';
import { readFileSync, readdirSync, truncateSync, writeFileSync } from 'node:fs';

import { ask, cli, end, processIds, program, sharedPath, start, until } from './cluster.mjs';
import { GUEST_TIMEOUT_MS } from './guest-shell.mjs';

/** @type {(pid: number | string, file: string) => string} */
const ofProcess = (pid, file) => readFileSync(`/proc/${pid}/${file}`, 'utf8');

/** @type {(pid: number | string, field: string) => number} */
const statusMib = (pid, field) => Number(new RegExp(`${field}:\\s*(\\d+)`).exec(ofProcess(pid, 'status'))?.[1]) / 1024;

/** Its guest's memory is shared, so the anonymous memory is that of the VMM itself. @type {() => number} */
function vmProcessMib() {
  const isVm = (/** @type {string} */ pid) => {
    try {
      return ofProcess(pid, 'cmdline').includes(`--assignment\0${sharedPath('alpha')}`);
    } catch {
      return false;
    }
  };
  return Math.max(...readdirSync('/proc').filter(isVm).map((pid) => statusMib(pid, 'RssAnon')));
}

/** @type {(what: string, from: string, to: string) => void} */
function copy(what, from, to) {
  const began = Date.now(), report = sharedPath('peak');
  execFileSync('/usr/bin/time', ['-f', '%M', '-o', report, program, 'vm', 'copy', from, to, '--socket', sharedPath('alpha/api.sock')]);
  const peaks = { CLI: Number(readFileSync(report, 'utf8')) / 1024, daemon: statusMib(processIds()[0], 'VmHWM'), 'VM process afterwards': vmProcessMib() };
  console.log(`${what} in ${Math.round((Date.now() - began) / 1000)} s: ${Object.entries(peaks).map(([name, mib]) => `${name} ${mib.toFixed(1)} MiB`).join(', ')}`);
}

try {
  await start({ others: [] });
  cli('image', 'import', String(process.env.GODWIT_CLOUD_IMAGE), '--name', 'debian');
  cli('vm', 'create', 'web', '--image', 'debian');
  await until('the guest agent responds', () => ask('POST', '/v1/guests/web/exec', { command: ['id', 'debian'] }).then(({ exit_code }) => exit_code === 0), GUEST_TIMEOUT_MS);
  // The import has had its own peak.
  writeFileSync(`/proc/${processIds()[0]}/clear_refs`, '5');
  const file = sharedPath('file');
  for (const mib of [100, 1024]) {
    writeFileSync(file, '');
    truncateSync(file, mib * 2 ** 20);
    copy(`${mib} MiB into the guest`, file, 'web:/srv/file');
    copy(`${mib} MiB out of the guest`, 'web:/srv/file', file);
  }
} finally {
  await end();
}
