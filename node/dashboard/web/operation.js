// @ts-check
// Waits for operations and cancels them, by their records (OPS-07). Below feature level 4 there are none, so the
// operation's subject in `collection` stands in.

import { db, need, until } from './store.js';

/** @typedef {import('godwit-api').components['schemas']['Failure']} Failure */

const hasRecords = () => db.cluster.feature_level >= 4;

/** The path that has an operation's progress. @type {(collection: string, id: string) => string} */
export const operationPath = (collection, id) => `/v1/${hasRecords() ? 'operation-records' : collection}/${id}`;

/** @type {(collection: string, id: string) => string} */
export const cancelPath = (collection, id) => `${operationPath(collection, id)}/${collection === 'rebalances' && !hasRecords() ? 'abort' : 'cancel'}`;

/** Resolves when an operation has ended, with its failure if it has one. @type {(collection: 'jobs' | 'migrations', id: string) => Promise<Failure | undefined>} */
export async function outcome(collection, id) {
  const list = hasRecords() ? 'operation-records' : collection;
  /** @type {() => Record<string, any> | undefined} */
  const find = () => (need(list) ? db[list].get(id) : undefined);
  await until(() => {
    const one = find();
    return Boolean(list === 'jobs' ? one?.result ?? one?.failure : one?.ended && !one.memory_follows);
  });
  return find()?.failure;
}
