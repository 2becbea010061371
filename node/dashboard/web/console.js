// A guest's console: draws the rows that change, sends what is typed.
//
// The terminal itself is kept by the server, so this knows no escape sequences. Lines:
//   {"type": "screen", "cols": 80, "rows": 24}                 a new one, empty
//   {"type": "rows", "gone": ROWS, "rows": [[N, ROW], ...], "cursor": [COL, ROW] or null}
// `gone` have scrolled off the top and stay above. A ROW is runs of text alike: ["text"], or ["text", {f, b, a}] with colours
// (0 to 255, or "#rrggbb") and attributes, some of "bfiusr": bold, faint, italic, underlined, struck, reversed.

import { attach } from './api.js';
import { h } from './dom.js';
import { span } from './format.js';

const KEPT = 2000;
const NO_OUTPUT = 'Connected, with no output yet. Press Enter for a prompt, or Ctrl+A, then X to leave the console.';
const KEYS = {
  Enter: '\r', Backspace: '\x7f', Tab: '\t', Escape: '\x1b', ArrowUp: '\x1b[A', ArrowDown: '\x1b[B', ArrowRight: '\x1b[C', ArrowLeft: '\x1b[D',
  Home: '\x1b[H', End: '\x1b[F', PageUp: '\x1b[5~', PageDown: '\x1b[6~', Delete: '\x1b[3~', Insert: '\x1b[2~',
  F1: '\x1bOP', F2: '\x1bOQ', F3: '\x1bOR', F4: '\x1bOS', F5: '\x1b[15~', F6: '\x1b[17~', F7: '\x1b[18~', F8: '\x1b[19~', F9: '\x1b[20~', F10: '\x1b[21~',
};

/** The bytes that a key stands for; nothing when it stays the browser's. */
export function keyBytes(event) {
  if (event.metaKey || event.isComposing) return null;
  if (event.ctrlKey) {
    // What is marked is copied, as everywhere.
    if (event.key === 'c' && getSelection().toString()) return null;
    const letter = event.key.length === 1 ? event.key.toUpperCase().charCodeAt(0) : 0;
    return !event.shiftKey && letter >= 64 && letter < 96 ? String.fromCharCode(letter - 64) : event.key === ' ' ? '\0' : null;
  }
  const text = KEYS[event.key] ?? (event.key.length === 1 ? event.key : null);
  return text && event.altKey ? `\x1b${text}` : text;
}

const STEPS = [0, 95, 135, 175, 215, 255];
function colour(n) {
  if (typeof n === 'string') return n;
  if (n < 16) return `var(--t${n})`;
  if (n > 231) return `rgb(${[8 + (n - 232) * 10].flatMap((c) => [c, c, c]).join(' ')})`;
  return `rgb(${STEPS[Math.floor((n - 16) / 36)]} ${STEPS[Math.floor((n - 16) / 6) % 6]} ${STEPS[(n - 16) % 6]})`;
}

function run([text, look]) {
  if (!look) return document.createTextNode(text);
  const { f, b, a = '' } = look;
  const back = a.includes('r');
  const fore = f === undefined ? null : colour(a.includes('b') && f < 8 ? f + 8 : f);
  const ground = b === undefined ? null : colour(b);
  const style = {};
  if (back ? ground ?? 'var(--t-back)' : fore) style.color = back ? ground ?? 'var(--t-back)' : fore;
  if (back ? fore ?? 'var(--t-ink)' : ground) style.background = back ? fore ?? 'var(--t-ink)' : ground;
  return h('span', { class: [...a].map((one) => `a-${one}`).join(' ') || null, style }, text);
}

/** Splits a row at the cursor, which is a run of its own. */
function withCursor(runs, at) {
  const out = [];
  let col = 0;
  for (const [text, look] of runs) {
    const cells = [...text];
    if (at >= col && at < col + cells.length) {
      const k = at - col;
      if (k) out.push(run([cells.slice(0, k).join(''), look]));
      out.push(h('span', { class: 'caret' }, cells[k]));
      if (k + 1 < cells.length) out.push(run([cells.slice(k + 1).join(''), look]));
    } else out.push(run([text, look]));
    col += cells.length;
  }
  if (at >= col) out.push(' '.repeat(at - col), h('span', { class: 'caret' }, ' '));
  return out;
}

export function openConsole(place, { id, name }) {
  const stop = new AbortController();
  let screen = [], divs = [], cursor = null, size = [80, 24], prefix = false;
  const above = h('div', { class: 'above' }), rows = h('div', { class: 'screen' });
  const spoken = h('p', { class: 'sr', role: 'log', 'aria-live': 'polite' });
  const note = h('p', { class: 'hint' });
  // What is typed lands here: telephones show their keyboard for it, and input methods work.
  const input = h('textarea', { 'aria-label': `${name} console. To leave, press Control A, then X.`, autocapitalize: 'off', autocomplete: 'off', spellcheck: 'false', rows: 1 });
  const box = h('div', { class: 'terminal' }, h('pre', {}, above, rows), input);
  const hint = (text) => (note.textContent = text ?? `Press Ctrl+A, then X to leave the console. Press Ctrl+A twice to send Ctrl+A. Size: ${size[0]} × ${size[1]}`);

  const draw = (n) => divs[n]?.replaceChildren(...(cursor?.[1] === n ? withCursor(screen[n], cursor[0]) : screen[n].map(run)));
  /** The scroll position that shows the latest output. In a low window, the end may hide the cursor. @type {() => number} */
  const latest = () => Math.min(box.scrollHeight - box.clientHeight, (divs[cursor?.[1]]?.offsetTop ?? Infinity) - above.offsetTop);

  function take(line) {
    if (line.type === 'screen') {
      size = [line.cols, line.rows];
      screen = Array.from({ length: line.rows }, () => []);
      divs = screen.map(() => h('div', {}));
      rows.replaceChildren(...divs);
      box.style.setProperty('--rows', line.rows);
      cursor = [0, 0];
      draw(0);
      box.scrollTop = latest();
      // A VM's earlier output does not migrate with it.
      hint(NO_OUTPUT);
      return;
    }
    if (line.type !== 'rows') return;
    if (note.textContent === NO_OUTPUT) hint();
    const follow = latest() - box.scrollTop < 30;
    for (const gone of line.gone ?? []) above.append(h('div', {}, gone.map(run)));
    while (above.childElementCount > KEPT) above.firstChild.remove();
    const dirty = new Set(line.rows.map(([n]) => n));
    if (cursor) dirty.add(cursor[1]);
    if (line.cursor) dirty.add(line.cursor[1]);
    for (const [n, runs] of line.rows) screen[n] = runs;
    cursor = line.cursor;
    for (const n of dirty) draw(n);
    if (follow) box.scrollTop = latest();
    const text = line.rows.map(([, runs]) => runs.map(([part]) => part).join('').trim()).filter(Boolean);
    // A screen that is full of news is for eyes; a few lines can be read out.
    if (text.length && text.length < 5) spoken.textContent = text.join('\n');
  }

  let connected = null;
  const type = (text) => {
    box.scrollTop = latest();
    if (connected) connected(text);
    else hint('Input not sent: the console is disconnected');
  };

  input.addEventListener('keydown', (event) => {
    const text = keyBytes(event);
    if (text === null) return;
    event.preventDefault();
    if (prefix) {
      prefix = false;
      hint();
      if (event.key === 'x' || event.key === 'X') document.querySelector('.tabs a[aria-current]')?.focus();
      else if (text === '\x01') type(text);
    } else if (text === '\x01') {
      prefix = true;
      hint('Press X to leave the console, or Ctrl+A to send Ctrl+A');
    } else type(text);
  });
  input.addEventListener('input', () => {
    if (input.value) type(input.value.replaceAll('\n', '\r'));
    input.value = '';
  });
  box.addEventListener('click', () => getSelection().toString() || input.focus({ preventScroll: true }));

  (async () => {
    for (let wait = 500; !stop.signal.aborted; wait = Math.min(wait * 2, 8000)) {
      const failure = await attach(id, (line) => {
        wait = 500;
        take(line);
      }, stop.signal, (send) => (connected = send)).catch((error) => error);
      connected = null;
      if (stop.signal.aborted) return;
      hint(`Console disconnected${failure ? `: ${failure.message}` : ''}. Reconnecting in ${span(wait)}.`);
      await new Promise((go) => setTimeout(go, wait));
    }
  })();
  place.replaceChildren(box, h('div', { class: 'foot' }, note,
    h('button', { type: 'button', class: 'quiet', onclick: () => type(`stty cols ${size[0]} rows ${size[1]}\r`) }, 'Set terminal size in guest')), spoken);
  input.focus({ preventScroll: true });
  return { close: () => stop.abort('left') };
}
