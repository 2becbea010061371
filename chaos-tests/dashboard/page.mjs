// What the checks of the dashboard share: tabs, waits, the accessibility audit and the result.
import { readFileSync } from 'node:fs';

import { tools } from './browser.mjs';

const axe = readFileSync(tools.resolve('axe-core/axe.min.js'), 'utf8');
/** Text that would do something if it was taken for more than text. */
export const HOSTILE = '<img src=x onerror="document.title=1"> =cmd() ${7*7}';

let failed = 0;
export const check = (what, is, more = '') => {
  if (!is) failed += 1;
  console.log(`${is ? 'ok  ' : 'FAIL'} ${what}${more && ` (${more})`}`);
};
export const messages = [];
/**
 * A rollback changes a volume and deletes it at once, as a boot test does with its VM, so a tab may ask too late. The browser logs that.
 * @type {(line: import('playwright-core').ConsoleMessage) => boolean}
 */
const isDeletedObject = (line) => line.text().includes('404') && /\/v1\/(volumes|guests)\/[\da-f-]{36}\?/.test(line.location().url);

export async function tab(context) {
  const page = await context.newPage();
  page.setDefaultTimeout(60_000);
  page.on('console', (line) => /error|warn/.test(line.type()) && !isDeletedObject(line) && messages.push(`${line.text()} ${line.location().url}`));
  page.on('pageerror', (error) => messages.push(error.stack));
  return page;
}
export const focused = (page) => page.evaluate(() => document.activeElement?.textContent.trim().slice(0, 60));
export const go = async (page, hash) => {
  await page.evaluate((to) => (location.hash = to), hash);
  await page.waitForTimeout(300);
};
export const heading = (page, text) => page.locator('h1', { hasText: text }).waitFor();
export const live = (page) => page.locator('.connection', { hasText: 'Live' }).waitFor();

/** Checks what the page shows now, in both themes and at both widths. SCREENSHOTS=DIR saves both. */
export async function audit(page, what) {
  for (const [colorScheme, width] of [['light', 1440], ['dark', 390]]) {
    await page.emulateMedia({ colorScheme, reducedMotion: 'reduce' });
    await page.setViewportSize({ width, height: 900 });
    await page.waitForTimeout(300);
    if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/${what.replace(/\W+/g, '-')}-${width}.png`, fullPage: true });
    await page.evaluate(axe);
    const found = await page.evaluate(() => globalThis.axe.run(document, { resultTypes: ['violations'] }));
    const told = found.violations.map((one) => `${one.impact} ${one.id}: ${one.nodes.slice(0, 2).map((node) => `${node.target} ${node.any[0]?.message ?? ''}`).join(' | ')}`);
    const wide = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
    if (wide > 0) told.push(`${wide} px too wide`);
    check(`accessible, ${colorScheme}, ${width} px: ${what}`, !told.length, told.join('; '));
  }
}

/** Opens a new tab, which has not polled anything yet. */
export async function open(context, address, hash) {
  const page = await tab(context);
  await page.goto(`${address}${hash}`);
  await live(page);
  return page;
}
export const shows = (page, selector, hasText) => page.locator(selector, { hasText }).first().waitFor();
export const press = (page, name) => page.getByRole('button', { name, exact: true }).click();

/** Whether the console is scrolled so that its cursor is visible. @type {(page: import('playwright-core').Page) => Promise<boolean>} */
export const showsCursor = (page) => page.evaluate(() => {
  const [box, cursor] = ['.terminal', '.terminal .caret'].map((selector) => document.querySelector(selector)?.getBoundingClientRect());
  return cursor?.top >= box.top && cursor.bottom <= box.bottom;
});

/** Prints the result, and sets the exit code. @type {() => void} */
export function finish() {
  console.log(failed ? `${failed} failed` : 'all checks passed');
  process.exitCode = failed ? 1 : 0;
}
