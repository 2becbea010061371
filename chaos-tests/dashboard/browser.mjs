// The browser, and what npm has of tools for it (docs/TESTING.md).
import { createRequire } from 'node:module';
import { join } from 'node:path';

export const tools = createRequire(process.env.DASHBOARD_TOOLS ?? join(import.meta.dirname, '../../target/dashboard/'));

/** Starts a headless browser that asks nothing of any other host. */
export const browse = ({ chromium }, options = {}) => chromium.launch({
  executablePath: join(import.meta.dirname, 'chromium.py'), headless: true, ...options,
  args: ['--no-sandbox', '--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync'],
});
