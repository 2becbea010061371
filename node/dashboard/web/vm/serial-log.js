// The tab "Serial log" of a VM's page: the guest's output as plain text, including what it wrote while no console was open.

import { h } from '../dom.js';
import { dateTime } from '../format.js';
import { poller } from '../store.js';
import { failed } from '../ui.js';

const POLL_MS = 2000;
const MAX_LENGTH = 256 << 10;
/** The colors and cursor movements of ECMA-48, and its other escape sequences. The lengths are bounded to keep the search linear. */
const ESCAPES = /\x1b(?:\[[0-?]{0,64}[ -/]{0,4}[@-~]|[\]P][^\x07\x1b\n]{0,256}(?:\x07|\x1b\\)|[ -/]{0,4}[0-~])/g;
/** Control and format characters, such as those that reverse the text, except tabs and newlines. */
const INVISIBLE = /[^\P{C}\t\n]/gu;

/** @type {(path: () => string) => (isRunning: boolean) => Node} */
export function serialLog(path) {
  let last = null, output = '', follows = false, isWhole = true;
  const next = () => {
    // The log of a VM that has stopped is read whole.
    isWhole = !follows || !last || Boolean(last.ended);
    return `${path()}/serial-log${isWhole ? '' : `?epoch=${last.epoch}&offset=${last.offset}`}`;
  };
  const read = poller(next, POLL_MS, (part) => {
    // Escape sequences are removed afterwards, since one may span two responses.
    output = ((!isWhole && part.epoch === last.epoch ? output : '') + part.text).slice(-MAX_LENGTH);
    last = part;
    return output.replace(ESCAPES, '').replace(INVISIBLE, '');
  });
  return (isRunning) => {
    follows = isRunning;
    const { value, failure } = read();
    return h('div', { key: 'log' },
      failure ? failed(failure) : null,
      h('div', { key: 'text', class: 'serial-log', tabindex: 0, role: 'region', 'aria-label': 'Serial log' }, h('pre', {}, value === null ? 'Loading…' : value || 'No output yet.')),
      h('p', { class: 'hint' }, last?.ended ? `This log ended at ${dateTime(last.ended)}.` : 'The log begins again when the VM starts or migrates.'));
  };
}
