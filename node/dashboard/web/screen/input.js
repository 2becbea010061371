// Turns a browser's keyboard and pointer events into those of a PC.

/** @typedef {Pick<import('./rfb.js').RfbClient, 'key' | 'pointer'>} Target */

/** Runs of consecutive codes in scan code set 1, by `KeyboardEvent.code`. The highest bit stands for the prefix 0xe0. */
const RUNS = {
  0x01: 'Escape Digit1 Digit2 Digit3 Digit4 Digit5 Digit6 Digit7 Digit8 Digit9 Digit0 Minus Equal Backspace',
  0x0f: 'Tab KeyQ KeyW KeyE KeyR KeyT KeyY KeyU KeyI KeyO KeyP BracketLeft BracketRight Enter',
  0x1d: 'ControlLeft KeyA KeyS KeyD KeyF KeyG KeyH KeyJ KeyK KeyL Semicolon Quote Backquote',
  0x2a: 'ShiftLeft Backslash KeyZ KeyX KeyC KeyV KeyB KeyN KeyM Comma Period Slash ShiftRight',
  0x37: 'NumpadMultiply AltLeft Space CapsLock F1 F2 F3 F4 F5 F6 F7 F8 F9 F10 NumLock ScrollLock',
  0x47: 'Numpad7 Numpad8 Numpad9 NumpadSubtract Numpad4 Numpad5 Numpad6 NumpadAdd Numpad1 Numpad2 Numpad3 Numpad0 NumpadDecimal',
  0x56: 'IntlBackslash F11 F12', 0x70: 'KanaMode', 0x73: 'IntlRo', 0x79: 'Convert', 0x7b: 'NonConvert', 0x7d: 'IntlYen',
  0x9c: 'NumpadEnter ControlRight', 0xb5: 'NumpadDivide', 0xb7: 'PrintScreen AltRight',
  0xc7: 'Home ArrowUp PageUp', 0xcb: 'ArrowLeft', 0xcd: 'ArrowRight', 0xcf: 'End ArrowDown PageDown Insert Delete', 0xdb: 'MetaLeft MetaRight ContextMenu',
};
const SCAN_CODES = new Map(Object.entries(RUNS).flatMap(([first, names]) => names.split(' ').map((name, n) => [name, Number(first) + n])));

const WHEEL_UP = 8, WHEEL_DOWN = 16;
/** A touchpad reports a few pixels at a time, and a guest scrolls several lines per notch. */
const NOTCH_PIXELS = 50;

/** Presses keys in order, and releases them in reverse. @type {(target: Target, names: string[]) => void} */
export function pressTogether(target, names) {
  for (const name of names) target.key(SCAN_CODES.get(name), true);
  for (const name of names.toReversed()) target.key(SCAN_CODES.get(name), false);
}

/**
 * Returns the handlers that send an element's keys to the guest.
 * @param {() => Target | null} target
 * @param {() => void} leave Called for Ctrl+Alt+G, since Tab goes to the guest.
 * @returns {Record<string, (event: any) => void>}
 */
export function keyboardHandlers(target, leave) {
  const held = new Set();
  const release = (name) => held.delete(name) && target()?.key(SCAN_CODES.get(name), false);
  // The guest would repeat a key whose release the page does not see.
  const releaseAll = () => [...held].forEach(release);
  return {
    onkeydown(event) {
      // The dashboard's shortcuts must not see the guest's keys.
      event.stopPropagation();
      if (!SCAN_CODES.has(event.code)) return;
      event.preventDefault();
      if (event.code === 'KeyG' && event.ctrlKey && event.altKey && !event.getModifierState('AltGraph')) return leave();
      // Windows reports a left Ctrl before each AltGr.
      if (event.key === 'AltGraph') release('ControlLeft');
      held.add(event.code);
      target()?.key(SCAN_CODES.get(event.code), true);
    },
    onkeyup(event) {
      event.preventDefault();
      // macOS reports no releases while Command is held.
      if (event.key === 'Meta') releaseAll();
      else release(event.code);
    },
    onblur: releaseAll,
  };
}

/**
 * Returns the handlers that send an element's pointer to the guest. The element must show the whole picture, at any scale.
 * @param {() => Target | null} target
 * @returns {Record<string, (event: any) => void>}
 */
export function pointerHandlers(target) {
  let scrolled = 0;
  const send = (event, wheel = 0) => {
    const { left, top, width, height } = event.currentTarget.getBoundingClientRect();
    // The browser and RFB number the middle and right buttons the other way round.
    const buttons = (event.buttons & 1) | ((event.buttons & 4) >> 1) | ((event.buttons & 2) << 1);
    target()?.pointer((event.clientX - left) / width, (event.clientY - top) / height, buttons | wheel);
  };
  return {
    onpointerdown(event) {
      // The button may be released outside the element.
      event.currentTarget.setPointerCapture(event.pointerId);
      send(event);
    },
    onpointermove: send,
    onpointerup: send,
    onpointercancel: send,
    oncontextmenu: (event) => event.preventDefault(),
    onwheel(event) {
      // Until the user has chosen the screen, the wheel scrolls the page.
      if (document.activeElement !== event.currentTarget) return;
      event.preventDefault();
      scrolled += event.deltaMode === event.DOM_DELTA_PIXEL ? event.deltaY : Math.sign(event.deltaY) * NOTCH_PIXELS;
      if (Math.abs(scrolled) < NOTCH_PIXELS) return;
      send(event, scrolled < 0 ? WHEEL_UP : WHEEL_DOWN);
      send(event);
      scrolled = 0;
    },
  };
}
