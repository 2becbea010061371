// A VM's screen on a canvas. It reconnects by itself, because a restart closes the stream.

import { attachScreen } from '../api.js';
import { h } from '../dom.js';
import { span } from '../format.js';
import { button, sentence } from '../ui.js';
import { keyboardHandlers, pointerHandlers, pressTogether } from './input.js';
import { RfbClient } from './rfb.js';

const FIRST_RETRY_MS = 250, LAST_RETRY_MS = 8000;

/**
 * Shows the screen of `guest` in `place`.
 * @param {HTMLElement} place
 * @param {{id: string, name: string}} guest
 * @returns {{close: () => void}}
 */
export function openScreen(place, guest) {
  const stop = new AbortController();
  /** @type {RfbClient | null} */
  let client = null;
  const status = h('p', { class: 'hint', role: 'status' }, 'Connecting…');
  const interrupt = button('Send Ctrl+Alt+Del', () => {
    if (client) pressTogether(client, ['ControlLeft', 'AltLeft', 'Delete']);
    canvas.focus({ preventScroll: true });
  });
  const canvas = h('canvas', {
    width: 640, height: 480, tabindex: 0, role: 'application', 'aria-label': `${guest.name} screen. To leave, press Control Alt G.`,
    ...keyboardHandlers(() => client, () => interrupt.focus()), ...pointerHandlers(() => client),
  });
  const frame = h('div', { class: 'display fit offline' }, canvas);
  const scale = button('Scale to fit', () => scale.setAttribute('aria-pressed', frame.classList.toggle('fit')), { 'aria-pressed': 'true' });
  const enlarge = () => place.requestFullscreen().then(() => canvas.focus());
  const context = canvas.getContext('2d', { alpha: false });

  /** @type {import('./rfb.js').Display} */
  const display = {
    resize(width, height) {
      // Setting the size clears the canvas, which would flicker after a reconnect.
      if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height });
      frame.style.setProperty('--ratio', width / height);
      frame.classList.remove('offline');
      status.textContent = `Press Ctrl+Alt+G to leave the screen. Size: ${width} × ${height}`;
    },
    draw: (pixels, x, y, width, height) => context.putImageData(new ImageData(pixels, width, height), x, y),
    // A hidden tab gets no frames, so it requests no updates.
    shown: () => new Promise(requestAnimationFrame),
  };

  /** Runs one connection. Returns its failure, if it had one. @type {() => Promise<Error | undefined>} */
  async function connect() {
    const attempt = new AbortController();
    const opened = (send) => {
      client = new RfbClient(send, display);
      client.run().catch((error) => attempt.abort(error));
    };
    const failure = await attachScreen(guest.id, (bytes) => client.receive(bytes), AbortSignal.any([stop.signal, attempt.signal]), opened).catch((error) => error);
    client?.close();
    client = null;
    return failure;
  }

  (async () => {
    for (let wait = FIRST_RETRY_MS; !stop.signal.aborted; wait = Math.min(wait * 2, LAST_RETRY_MS)) {
      const failure = await connect();
      if (!failure && !frame.classList.contains('offline')) wait = FIRST_RETRY_MS;
      frame.classList.add('offline');
      const reason = failure?.message ? sentence([failure.message, failure.fix].filter(Boolean).join('; ')) : 'The screen is disconnected.';
      status.textContent = `${reason} Reconnecting in ${span(wait)}.`;
      await new Promise((go) => setTimeout(go, wait));
    }
  })();
  place.replaceChildren(frame, h('div', { class: 'foot' }, status,
    h('div', { class: 'buttons' }, interrupt, scale, document.fullscreenEnabled ? button('Full screen', enlarge) : null)));
  // The viewer also opens when the VM starts, and must not take the keyboard from a dialog or a button then.
  if (document.activeElement === document.body) canvas.focus({ preventScroll: true });
  return { close: () => stop.abort('left') };
}
