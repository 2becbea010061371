// The login page of a node's dashboard, and the bar that shows who is logged in.

import { access } from './access.js';
import { logIn, logOut, session } from './api.js';
import { h } from './dom.js';
import { entry, form, text } from './form.js';
import { projectSelector } from './projects.js';
import { button, failed, mark, say } from './ui.js';

const values = {}, view = {};

/** @type {() => Node} */
export const loginPage = () => h('div', { id: 'app' }, h('main', { class: 'login' },
  h('h1', { tabindex: -1 }, mark(), 'Log in to Godwit'),
  session.hasEnded ? h('p', { class: 'note warn', role: 'status' }, 'Your session has expired, or your access was revoked.') : null,
  session.error ? failed(session.error) : null,
  session.oidc ? h('a', { class: 'button primary', href: '/oidc/start' }, 'Log in with single sign-on') : null,
  form(view, 'Log in', () => logIn(values.token.trim()),
    entry('API token', text(values, 'token', { type: 'password', required: true }), ['An administrator creates one with ', h('code', {}, 'godwit identity create'), '.']))));

/** Empty for a local administrator of a cluster without projects. @type {() => Node | null} */
export function accountBar() {
  const selector = projectSelector(), { name, roles, expires } = access.me;
  if (!selector && !expires) return null;
  return h('section', { class: 'account', 'aria-label': 'Account' }, selector,
    h('p', {}, h('b', {}, name.replace(/^(identity|user) /, '')), ` (${roles.map(({ role, project }) => `${role} in ${project ?? 'the cluster'}`).join(', ')})`),
    session.mode === 'node' ? button('Log out', () => logOut().catch((failure) => say('', failure)), { class: 'quiet' }) : null);
}
