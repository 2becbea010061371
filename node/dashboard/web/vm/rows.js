// @ts-check
// The body of the VM list. Only the rows near the window exist. Each belongs to a position in the list, and a new order or filter
// changes only the text that differs, because creating and laying out elements costs far more than sorting.

import { h, morphChildren } from '../dom.js';
import { db } from '../store.js';

/** @typedef {import('./columns.js').Guest} Guest */
/** @typedef {import('./columns.js').Column} Column */
/** @typedef {{vms: Guest[], columns: Column[], height: number, marked: number, isSelected: (vm: Guest) => boolean}} List */
/** @typedef {{element: HTMLElement, box: HTMLInputElement, cells: HTMLElement[], inputs: unknown[]}} Row */

/** The rows above and below the window. */
const MARGIN_ROWS = 3;
/** Ages are shown in steps of this size. */
const AGE_STEP_MS = 5000;

/** @type {(column: Column) => string} */
export const classOf = (column) => `c-${column.id}${column.number ? ' n' : ''}`;

const spacer = () => h('tr', { class: 'space', 'aria-hidden': 'true' }, h('td', {}));

/** @type {(cell: HTMLElement, content: unknown) => void} */
function setContent(cell, content) {
  const text = cell.firstChild;
  if (typeof content !== 'string' || text?.nodeType !== Node.TEXT_NODE || text.nextSibling) morphChildren(cell, h('div', {}, content));
  else if (text.nodeValue !== content) text.nodeValue = content;
}

export class Rows {
  /** By position in the list. @type {Map<number, Row>} */
  #rows = new Map();
  #before = spacer();
  #after = spacer();
  /** The IDs of the columns that the rows have. */
  #layout = '';
  #hasBoxes;

  /** @param {boolean} hasBoxes Whether rows can be selected. */
  constructor(hasBoxes) {
    this.#hasBoxes = hasBoxes;
  }

  /** @type {(at: number, columns: Column[]) => Row} */
  #create(at, columns) {
    const box = h('input', { type: 'checkbox', tabindex: -1 });
    const cells = columns.map((column, n) => h(n ? 'td' : 'th', { class: classOf(column), scope: !n && 'row', role: n ? 'cell' : 'rowheader', 'data-title': `${column.title}: ` }));
    const element = h('tr', { role: 'row', 'data-at': at, 'aria-rowindex': at + 2 }, this.#hasBoxes && h('td', { class: 'c-select', role: 'cell' }, box), cells);
    return { element, box, cells, inputs: [] };
  }

  /** With `onlyIfNeeded`, nothing has changed but the scroll position. @type {(list: List, onlyIfNeeded?: boolean) => void} */
  draw({ vms, columns, height, marked, isSelected }, onlyIfNeeded) {
    const body = document.querySelector('.guests tbody');
    if (!body) return;
    const offset = body.getBoundingClientRect().top, visible = Math.ceil((innerHeight - Math.max(0, offset)) / height) + 1;
    const top = Math.max(0, Math.min(vms.length - visible, Math.floor(-offset / height))), bottom = Math.min(vms.length, top + visible);
    if (onlyIfNeeded && this.#rows.has(top) && this.#rows.has(bottom - 1)) return;
    const first = Math.max(0, top - MARGIN_ROWS), last = Math.min(vms.length, bottom + MARGIN_ROWS), layout = columns.map(({ id }) => id).join();
    if (layout !== this.#layout || this.#before.parentNode !== body) {
      this.#layout = layout;
      this.#rows.clear();
      body.replaceChildren(this.#before, this.#after);
    }
    for (const [at, { element }] of this.#rows) if ((at < first || at >= last) && this.#rows.delete(at)) element.remove();
    let previous = this.#before;
    for (let at = first; at < last; at += 1) {
      const vm = vms[at], row = this.#rows.get(at) ?? this.#create(at, columns), inputs = [vm, db.usage, Math.floor(db.now() / AGE_STEP_MS)];
      if (inputs.some((input, n) => input !== row.inputs[n])) {
        row.inputs = inputs;
        row.box.ariaLabel = `Select ${vm.name}`;
        for (const [n, column] of columns.entries()) setContent(row.cells[n], column.cell(vm));
      }
      row.box.checked = isSelected(vm);
      row.element.classList.toggle('selected', isSelected(vm));
      row.element.classList.toggle('at', at === marked);
      if (!this.#rows.has(at)) previous.after(row.element);
      this.#rows.set(at, row);
      previous = row.element;
    }
    this.#before.firstChild.style.height = `${first * height}px`;
    this.#after.firstChild.style.height = `${(vms.length - last) * height}px`;
  }
}
