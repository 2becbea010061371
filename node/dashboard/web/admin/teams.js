// Projects with their quotas, and identities with their roles.

import { DEFAULT_PROJECT, RANK, access, may } from '../access.js';
import { Failure, send } from '../api.js';
import { h } from '../dom.js';
import { dateTime } from '../format.js';
import { RESOURCES, projectNames } from '../projects.js';
import { copyable, state } from '../ui.js';
import { COUNT, DAYS, GIBIBYTES, TEXT, field, group, oneOf } from './fields.js';
import { deletion, panels } from './resource.js';

/** @typedef {import('./fields.js').Item} Item */

const NO_LIMIT = { placeholder: 'No limit' };
const QUOTA = group('Quota', [
  field('quota.vms', 'VMs', COUNT, NO_LIMIT),
  field('quota.vcpus', 'vCPUs', COUNT, NO_LIMIT),
  field('quota.memory_bytes', 'Memory (GiB)', GIBIBYTES, NO_LIMIT),
  field('quota.disk_bytes', 'Disk (GiB)', GIBIBYTES, NO_LIMIT),
]);

export const projects = panels({
  collection: 'projects',
  title: 'Projects',
  noun: 'project',
  about: 'A project separates the VMs, volumes and images of a team, and limits them with a quota.',
  columns: Object.fromEntries(RESOURCES.map(([key, title, format]) =>
    [title, ({ used, quota }) => [format(used[key]), quota[key] !== undefined && ` of ${format(quota[key])}`]])),
  mayChange: () => may('admin'),
  create: { fields: () => QUOTA },
  edit: {
    about: 'A limit below the current use stops nothing, but prevents growth.',
    fields: () => [...QUOTA, field('address_limit', 'LAN addresses', COUNT, NO_LIMIT)],
    save: async (path, changes) => {
      const limited = 'address_limit' in changes && await send('PUT', `${path}/address-limit`, { limit: changes.address_limit });
      return changes.quota || !limited ? send('PUT', `${path}/quota`, changes.quota) : limited;
    },
  },
  actions: [deletion('Only a project without VMs, volumes, images, security groups and members can be deleted. Its backups are kept.', ({ name }) => name !== DEFAULT_PROJECT)],
});

const CREDENTIALS = { token: 'API token', oidc: 'Single sign-on', certificate: 'Certificate', 'client-name': 'Client name' };
const CLAIMS = { email: 'Email address', subject: 'Subject', group: 'Group' };
const ROLE = oneOf(['', 'None'], ['viewer', 'Viewer'], ['operator', 'Operator'], ['admin', 'Administrator']);

/** The project whose administrators manage an identity; empty for the cluster. @type {(identity: Item) => string} */
const ownerOf = ({ name }) => (name.includes('/') ? name.split('/')[0] : '');
/** @type {() => string[]} */
const owners = () => [...(may('admin') && !access.me.project ? [''] : []), ...projectNames('admin')];
/** @type {(project: string) => string} */
const scopeTitle = (project) => (project ? `Project ${project}` : 'Whole cluster');
/** @type {(identity: Item) => boolean} */
const isActive = (identity) => identity.state === 'active';

// The form has one role per scope: `grants['@red']` for a project, and `grants['@']` for the cluster.
/** @type {(owner: string) => import('./fields.js').Field[]} */
const roleFields = (owner) => group('Roles', (owner ? [owner] : owners()).map((project) => field(`grants.@${project}`, scopeTitle(project), ROLE)));
/** @type {(roles: Item[]) => Record<string, string>} */
const grantsOf = (roles) => Object.fromEntries([...roles].sort((a, b) => RANK[a.role] - RANK[b.role]).map(({ role, project = '' }) => [`@${project}`, role]));
/** @type {(grants: Record<string, string>) => Item[]} */
const rolesOf = (grants) => Object.entries(grants).filter(([, role]) => role).map(([scope, role]) => ({ role, project: scope.slice(1) || undefined }));

export const identities = panels({
  collection: 'identities',
  title: 'Identities',
  noun: 'identity',
  about: 'An identity gives roles to a person or a script. Viewers read, operators run VMs, and administrators also manage access.',
  columns: {
    State: (identity) => state(identity.state),
    Roles: ({ roles }) => roles.map(({ role, project }) => `${role} in ${project ?? 'the cluster'}`).join(', ') || 'None',
    Credential: ({ credential, oidc }) => [CREDENTIALS[credential], oidc && h('small', {}, `${oidc.email ?? oidc.subject ?? `Group ${oidc.group}`} at ${oidc.issuer}`)],
    Expires: ({ expires }) => dateTime(expires),
  },
  mayChange: (identity) => may('admin', ownerOf(identity)),
  create: {
    initial: () => ({ owner: owners()[0], credential: 'token', claim: 'email' }),
    fields: ({ owner, credential, claim }) => [
      field('owner', 'Belongs to', oneOf(...owners().map((project) => [project, scopeTitle(project)])), { hint: 'An identity of a project has roles only there, and is managed by its administrators' }),
      field('credential', 'Credential', oneOf(['token', CREDENTIALS.token], ['oidc', CREDENTIALS.oidc])),
      ...(credential === 'oidc' ? [
        field('oidc.issuer', 'Issuer URL', TEXT, { required: true, placeholder: 'https://login.example.org' }),
        field('claim', 'Identified by', oneOf(...Object.entries(CLAIMS))),
        field(`oidc.${claim}`, CLAIMS[claim], TEXT, { required: true }),
      ] : []),
      field('valid_seconds', 'Valid for (days)', DAYS, { placeholder: credential === 'oidc' ? '3650' : '90' }),
      ...roleFields(owner),
    ],
    request({ name, owner, grants, ...body }) {
      const roles = rolesOf(grants);
      if (!roles.length) throw new Failure({ message: 'the identity has no role', fix: 'select at least one' });
      return { ...body, claim: undefined, name: owner ? `${owner}/${name}` : name, roles };
    },
    result: ({ name, token }) => (token ? h('div', {},
      h('p', { class: 'note warn', role: 'alert' }, `Copy the token of ${name} now. The cluster does not store it, so it cannot be shown again.`), copyable('API token', token)) : null),
  },
  edit: {
    about: 'New roles apply immediately, even if they are your own, and close the identity’s open consoles.',
    when: isActive,
    read: (identity) => ({ ...identity, grants: grantsOf(identity.roles) }),
    fields: (_, identity) => roleFields(ownerOf(identity)),
    save: (path, { grants }) => send('PUT', `${path}/roles`, { roles: rolesOf(grants) }),
  },
  actions: [
    { verb: 'Revoke', done: 'Revoked', post: 'revoke', when: isActive, warning: 'Its credential stops working and its sessions end, including yours if you logged in with it. This cannot be undone.' },
    deletion('Its name becomes available again. Its audit records are kept.', (identity) => !isActive(identity)),
  ],
});
