// Exports of volumes. They continue on other pages of the dashboard, and end with its tab.

import { may, mayOperate } from './access.js';
import { exportVolume, Failure, session } from './api.js';
import { h } from './dom.js';
import { bytes } from './format.js';
import { changed } from './store.js';
import { button, say } from './ui.js';

/** @typedef {Record<string, any>} Volume The API's `Volume`. */

/** By volume ID. @type {Map<string, {abort: AbortController, progress: string}>} */
const running = new Map();

/** @type {(volume: Volume, format: string) => Promise<void>} */
async function start(volume, format) {
  const view = { abort: new AbortController(), progress: 'Exporting…' };
  running.set(volume.id, view);
  changed();
  let path;
  try {
    await exportVolume(volume.id, format, (line) => {
      if (line.type === 'ready') path = line.path;
      else view.progress = `Exporting: ${bytes(line.done_bytes)} of ${bytes(line.total_bytes)}`;
      changed();
    }, view.abort.signal);
    if (!path) throw new Failure({ message: 'the connection was lost', fix: 'try again' });
    h('a', { href: path, download: '' }).click();
    say(`Downloading volume ${volume.name}`);
  } catch (failure) {
    if (!view.abort.signal.aborted) say('', { ...failure, message: `cannot export volume ${volume.name}: ${failure.message}` });
  }
  running.delete(volume.id);
  changed();
}

/** A node prepares the file on its own disk, which only operators of the cluster may fill. @type {(volume: Volume) => boolean} */
export const mayExport = (volume) => (session.mode === 'node' ? may('operator') : mayOperate(volume));

/** The buttons that export a volume, or its progress. @type {(volume: Volume) => Node[]} */
export function exportControls(volume) {
  const view = running.get(volume.id);
  if (view) return [h('small', {}, view.progress), button('Cancel', () => view.abort.abort(), { 'aria-label': `Cancel the export of ${volume.name}` })];
  return ['qcow2', 'raw'].map((format) => button(format, () => start(volume, format), { 'aria-label': `Export ${volume.name} as ${format}` }));
}
