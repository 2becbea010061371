// Restores a running VM in place, and describes a snapshot.
import { ask, until } from './cluster.mjs';
import { HOSTILE, audit, check, open, press, shows } from './page.mjs';

/**
 * @param {import('playwright-core').BrowserContext} context It must allow the accessibility checker's scripts.
 * @param {string} address
 * @param {string} name A VM with a disk, and with a backup in `target`.
 * @param {string} target
 * @returns {Promise<void>}
 */
export async function checkRestoreInPlace(context, address, name, target) {
  await until('the cluster has feature level 5', async () => (await ask('GET', '/v1/cluster')).feature_level >= 5);
  const show = () => ask('GET', `/v1/guests/${name}`);
  const before = await show();
  const page = await open(context, address, `#/guests/${name}/snapshots`);
  const restore = () => page.getByRole('button', { name: `Restore in place: ${name} from` }).first().click();

  await page.locator('input[name=name]').fill('described');
  await page.locator('input[name=description]').fill(HOSTILE);
  await press(page, 'Take snapshot');
  await shows(page, 'tbody td', HOSTILE);
  check('the description of a snapshot stays text', !(await page.locator('tbody img').count()));

  const jobs = async () => (await ask('GET', '/v1/jobs')).items;
  const earlier = new Set((await jobs()).map((job) => job.id));
  await press(page, 'Show backups');
  await restore();
  await shows(page, 'dialog', before.intent === 'running' ? 'its power is cut' : 'stays stopped');
  await audit(page, 'the confirmation of a restore in place');
  await press(page, 'Discard data and restore');
  await until('the disk is replaced', async () => (await jobs()).some((job) => !earlier.has(job.id) && job.state === 'succeeded'));
  await until('the VM has its run state again', async () => (await show()).state === before.state);
  const identity = ({ id, networks, disks }) => JSON.stringify([id, networks.map((nic) => nic.mac), disks.map((disk) => disk.volume)]);
  check('a restore in place keeps the ID, the addresses and the volumes', identity(await show()) === identity(before));
  await audit(page, 'the backups of a VM');

  await page.locator('.jobs li').getByRole('link', { name: 'the Volumes page' }).first().click();
  await page.locator('.retained').getByRole('button', { name: /^Restore / }).first().click();
  await page.getByLabel('Name of the new volume').fill('before-restore');
  await press(page, 'Restore as volume');
  await shows(page, 'tbody th', /^before-restore$/);
  await audit(page, 'the retained copies');
  await until('the old disk is a volume', async () => !(await ask('GET', '/v1/volumes/before-restore')).holder);
  await ask('DELETE', '/v1/volumes/before-restore');

  await page.goto(`${address}#/backups/${target}`);
  await restore();
  await shows(page, 'dialog', `Restore ${name} from backup`);
  await press(page, 'Cancel');
  await page.close();
}
