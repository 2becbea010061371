// What the user's roles allow, as in node/api/src/access/policy.rs. The node decides; this only keeps the page from
// offering what would be denied and audited.

/** @typedef {'viewer' | 'operator' | 'admin'} Role */
/** @typedef {{name: string, roles: {role: Role, project?: string}[], project?: string, expires?: string}} WhoAmI */

export const RANK = { viewer: 1, operator: 2, admin: 3 };
export const DEFAULT_PROJECT = 'default';

/** The user, and the project that is selected on the page, if any. @type {{me: WhoAmI | null, selected: string}} */
export const access = { me: null, selected: '' };

/** @type {(name: string) => string} */
export const projectOf = (name) => (name.includes('/') ? name.split('/')[0] : DEFAULT_PROJECT);

/** Whether the user has `role` in `project`, or without one, in the cluster. @type {(role: Role, project?: string) => boolean} */
export const may = (role, project) => Boolean(access.me?.roles.some((grant) => RANK[grant.role] >= RANK[role] && (!grant.project || grant.project === project)));

/** Whether the user may change a VM, volume, image, snapshot or job. @type {(object: {name: string}) => boolean} */
export const mayOperate = ({ name }) => may('operator', projectOf(name));

/** Whether there is a project in which the user has `role`. @type {(role: Role) => boolean} */
const maySomewhere = (role) => may(role, access.me?.project) || (!access.me?.project && Boolean(access.me?.roles.some((grant) => may(role, grant.project))));

/** Whether there is a project in which the user may create objects. @type {() => boolean} */
export const mayCreate = () => maySomewhere('operator');

/** Whether the user has roles only in projects. @type {() => boolean} */
export const isMember = () => !may('viewer');

/** @type {(object: {name: string}) => boolean} */
export const isSelected = ({ name }) => !access.selected || projectOf(name) === access.selected;

/** The pages that need more than any role, by their path. @type {Array<[RegExp, () => boolean]>} */
const RESTRICTED = [
  [/^(nodes\/|rules$)/, () => may('viewer')],
  [/^new\/rule$/, () => may('operator')],
  [/^new\/(backup-|node$)|^backup-schedules\//, () => may('admin')],
  [/^admin\/(notifications|settings)/, () => may('viewer')],
  [/^admin\/(identities|audit)/, () => maySomewhere('admin')],
  [/^admin\/security-groups\//, mayCreate],
  [/^admin\/(?!identities\/|security-groups\/)[^/]+\//, () => may('admin')],
  [/^new\/|^backups\/[^/]+\/restore\//, mayCreate],
];

/** @type {(href: string) => boolean} */
export function mayOpen(href) {
  const [path] = href.replace(/^#\/?/, '').split('?');
  return RESTRICTED.every(([pattern, isAllowed]) => !pattern.test(path) || isAllowed());
}
