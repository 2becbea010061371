// @ts-check
// The time that charts and averages show. All pages share it, so that a VM opens at the time at which it was busy.

import { h } from './dom.js';
import { dateTime } from './format.js';
import { changed, db, poller } from './store.js';
import { button } from './ui.js';

const MINUTE = 60_000, HOUR = 60 * MINUTE, DAY = 24 * HOUR;
/** @type {[number, string][]} */
const LENGTHS = [[10 * MINUTE, '10 minutes'], [HOUR, '1 hour'], [8 * HOUR, '8 hours'], [DAY, '1 day'], [7 * DAY, '1 week'], [31 * DAY, '1 month'], [365 * DAY, '1 year']];

/** Without an `end`, the range ends now. @type {{length: number, end: number | null}} */
const range = { length: HOUR, end: null };

/** @type {() => {from: number, to: number}} */
export function selectedTime() {
  const to = range.end ?? db.now();
  return { from: to - range.length, to };
}

/** @type {(length: number, end: number | null) => void} */
export function selectTime(length, end) {
  Object.assign(range, { length, end: end !== null && end < db.now() ? end : null });
  changed();
}

/** Selects the ten minutes around a time, or the next shorter length. @type {(at: number) => void} */
export function zoomTo(at) {
  const [length] = LENGTHS.findLast(([one]) => one * 4 <= range.length) ?? LENGTHS[0];
  selectTime(length, at + length / 2);
}

/** @type {(ms: number) => string} */
export const timeText = (ms) => dateTime(new Date(ms).toISOString());

/**
 * Reads `path()` for the selected time, and again when that changes.
 * @type {(path: () => string, convert?: (value: any) => any) => () => {value: any, failure: any}}
 */
export function rangePoller(path, convert) {
  let selected = '';
  /** @type {() => {value: any, failure: any}} */
  let read;
  const query = () => {
    // A daemon below feature level 5 has only this range, and accepts no parameters.
    if (range.length === HOUR && range.end === null) return '';
    const { from, to } = selectedTime();
    return `?from=${new Date(from).toISOString()}&to=${new Date(to).toISOString()}`;
  };
  return () => {
    const now = `${range.length} ${range.end}`;
    if (now !== selected) [selected, read] = [now, poller(() => path() + query(), range.length > HOUR ? MINUTE : 10_000, convert)];
    return read();
  };
}

/** A time as the value of a `datetime-local` input. @type {(ms: number) => string} */
const localInput = (ms) => new Date(ms - new Date(ms).getTimezoneOffset() * MINUTE).toISOString().slice(0, 16);

/** From 22:00 to 06:00, or the last eight hours while that night lasts. @type {() => void} */
function selectLastNight() {
  const end = new Date(db.now());
  end.setHours(6, 0, 0, 0);
  selectTime(8 * HOUR, end.getTime());
}

/** @type {() => Node} */
export function timePicker() {
  const { to } = selectedTime();
  const valueOf = (/** @type {Event} */ event) => /** @type {HTMLInputElement} */ (event.target).value;
  return h('div', { key: 'time', class: 'time-range', role: 'group', 'aria-label': 'Time range' },
    h('select', { 'aria-label': 'Length', oninput: (/** @type {Event} */ event) => selectTime(Number(valueOf(event)), range.end) },
      LENGTHS.map(([length, name]) => h('option', { value: length, selected: length === range.length }, name))),
    h('label', {}, 'until ', h('input', {
      type: 'datetime-local', value: range.end === null ? '' : localInput(range.end), 'aria-label': 'until',
      onchange: (/** @type {Event} */ event) => selectTime(range.length, Date.parse(valueOf(event)) || null),
    })),
    button('Earlier', () => selectTime(range.length, to - range.length)),
    button('Later', () => selectTime(range.length, to + range.length), { disabled: range.end === null }),
    button('Now', () => selectTime(range.length, null), { disabled: range.end === null }),
    button('Last night', selectLastNight));
}
