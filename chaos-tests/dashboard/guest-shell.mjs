// A Linux guest's shell, through the dashboard's console.
import { check, go, showsCursor } from './page.mjs';

/** @typedef {import('playwright-core').Page} Page */

/** An emulated guest on a busy host needs minutes to boot. */
export const GUEST_TIMEOUT_MS = 600_000;

/** @type {(page: Page, hasText: RegExp) => Promise<void>} */
const prints = (page, hasText) => page.locator('.terminal pre div div', { hasText }).first().waitFor({ timeout: GUEST_TIMEOUT_MS });

/** @type {(page: Page, line: string) => Promise<void>} */
const enter = (page, line) => page.locator('.terminal textarea').pressSequentially(`${line}\n`);

/** @type {(page: Page, vm: string, user: string, password: string) => Promise<void>} */
export async function logIn(page, vm, user, password) {
  await go(page, `#/guests/${vm}/console`);
  // The prompt can appear before cloud-init has set the password.
  await prints(page, /Cloud-init .* finished/);
  await prints(page, / login: /);
  await enter(page, user);
  await prints(page, /Password:/);
  await enter(page, password);
  await prints(page, /:~\$ /);
  check(`the console of ${vm} shows the prompt after a login`, await showsCursor(page));
}

/** Runs a command in the shell that is logged in, and waits for `output`. @type {(page: Page, vm: string, command: string, output: RegExp) => Promise<void>} */
export async function runCommand(page, vm, command, output) {
  await go(page, `#/guests/${vm}/console`);
  await page.locator('.terminal .caret').waitFor();
  await enter(page, command);
  await prints(page, output);
}
