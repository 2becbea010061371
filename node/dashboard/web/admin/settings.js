// @ts-check
// The settings of the cluster.

import { may } from '../access.js';
import { send } from '../api.js';
import { fieldOf, readDeclarations } from '../declared.js';
import { editPanel, pending } from './resource.js';

/** @type {import('./resource.js').Edit} */
const EDIT = {
  fields: () => (readDeclarations().value?.cluster ?? []).map((setting) => ({ ...fieldOf(setting), required: setting.kind.type === 'number' })),
  save: (path, changes, { revision }) => send('PATCH', path, { ...changes, revision }),
};

/** @type {() => import('./resource.js').Panel} */
export function settings() {
  /** @type {import('./resource.js').Panel | undefined} */
  let panel;
  return {
    title: 'Settings',
    render() {
      const { value, failure } = readDeclarations();
      return value ? (panel ??= editPanel('/v1/cluster/settings', 'cluster', EDIT, () => may('admin'))).render() : pending(failure);
    },
  };
}
