// @ts-check
// Tabs that stay open, one for each view, and their comparison with a new tab.
import { until } from './cluster.mjs';
import { check, tab } from './page.mjs';

/** @typedef {import('playwright-core').Page} Page */

/** Less than the interval at which the page reads everything without a reason. */
const CATCH_UP_MS = 25_000;
/** How much text is shown on each side of a difference. */
const CONTEXT = 160;

/** The text of a view, without its charts and ages. @type {(page: Page) => Promise<string>} */
async function content(page) {
  const text = await page.evaluate(() => [...document.querySelectorAll('.history')]
    .reduce((rest, chart) => rest.replace(/** @type {HTMLElement} */ (chart).innerText, ''), /** @type {HTMLElement} */ (document.querySelector('main')).innerText));
  return text.replace(/\s+/g, ' ').replace(/just now|(\d[\d.]* (ms|s|min|h)\b ?)+(ago)?/g, 'AGE');
}

/** @type {(hash: string, texts: string[]) => string} */
function difference(hash, [open = '', fresh = '']) {
  let at = 0;
  while (at < open.length && open[at] === fresh[at]) at += 1;
  const [from, to] = [Math.max(0, at - CONTEXT), at + CONTEXT];
  return `\n${hash} open: ${open.slice(from, to)}\n${hash}  new: ${fresh.slice(from, to)}`;
}

/**
 * @param {import('playwright-core').Browser} browser
 * @param {string} address The login link.
 * @param {string[]} views
 * @returns {Promise<{tabs: Page[], compare: (when: string) => Promise<boolean>}>} The tabs are in the order of `views`.
 */
export async function openTabs(browser, address, views) {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, bypassCSP: true });
  // The load differs from one reading to the next.
  await context.routeWebSocket(/\/v1\/usage/, () => null);
  /** @type {(url: string) => Promise<Page>} */
  async function open(url) {
    const page = await tab(context);
    await page.goto(url);
    await page.locator('main h1').waitFor();
    return page;
  }
  const fresh = await open(address);
  /** @type {import('playwright-core').Page[]} */
  const tabs = [];
  for (const hash of views) tabs.push(await open(address.split('#')[0] + hash));

  /** @type {(when: string) => Promise<boolean>} */
  async function compare(when) {
    await fresh.reload();
    /** @type {string[]} */
    const differences = [];
    for (const [index, hash] of views.entries()) {
      await fresh.evaluate((to) => (location.hash = to), hash);
      /** @type {string[]} */
      let texts = [];
      await until('the tabs agree', async () => {
        texts = await Promise.all([tabs[index], fresh].map(content));
        return texts[0] === texts[1];
      }, CATCH_UP_MS).catch(() => differences.push(difference(hash, texts)));
    }
    check(`open tabs show what a new one shows ${when}`, !differences.length, differences.join(''));
    return !differences.length;
  }
  return { tabs, compare };
}
