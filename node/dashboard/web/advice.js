// @ts-check
// Shows the node's fixes, problems and warnings. They are written for the CLI, with commands in backticks; where the dashboard
// can do the same, its link or button takes the command's place.

import { h } from './dom.js';

/** @typedef {{kind: string, id: string}} Subject An object that a message is about, by ID or name. */
/** @typedef {(command: string, subjects: Subject[]) => Node | null} Resolver */

/** @type {Resolver} */
let resolve = () => null;

/** The actions show messages themselves, so this module cannot import them. @type {(resolver: Resolver) => void} */
export function resolveCommandsWith(resolver) {
  resolve = resolver;
}

/** @type {(text: string, subjects?: Subject[]) => Array<Node | string>} */
export const advice = (text, subjects = []) => text.split(/`([^`]+)`/).map((part, n) => (n % 2 ? resolve(part, subjects) ?? h('code', {}, part) : part));

/** The object that an API path names. @type {(path: string) => Subject[]} */
export function subjectsOf(path) {
  const [, kind, id] = /^\/v1\/([a-z-]+)s\/([^/?]+)/.exec(path) ?? [];
  return kind ? [{ kind, id: decodeURIComponent(id) }] : [];
}

/** @type {(failure: {fix?: string | null, subjects?: Subject[]}, subjects?: Subject[]) => Node | null} */
export const suggestedFix = (failure, subjects = failure.subjects) => (failure.fix ? h('p', {}, 'Suggested fix: ', advice(failure.fix, subjects)) : null);
