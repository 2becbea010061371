// @ts-check
// Reads, waits for and cancels operations by their records (OPS-07). Below feature level 4 there are none, so the
// operation's subject in `collection` stands in.

import { may, mayOperate } from './access.js';
import { count } from './format.js';
import { db, need, until } from './store.js';

/** @typedef {import('godwit-api').components['schemas']['Failure']} Failure */

const hasRecords = () => db.cluster.feature_level >= 4;

/** The path that has an operation's progress. @type {(collection: string, id: string) => string} */
export const operationPath = (collection, id) => `/v1/${hasRecords() ? 'operation-records' : collection}/${id}`;

/** @type {(collection: string, id: string) => string} */
export const cancelPath = (collection, id) => `${operationPath(collection, id)}/${['operations', 'rebalances'].includes(collection) && !hasRecords() ? 'abort' : 'cancel'}`;

/** The fields of a record that follow from its subject. @type {(collection: string, subject: Record<string, any>) => Record<string, any>} */
function derive(collection, subject) {
  const { name, created, failure } = subject;
  const isJob = collection === 'jobs';
  const ended = isJob ? (subject.result ?? failure) && subject.since : subject.ended;
  if (!ended || subject.memory_follows) {
    return { created, state: 'running', phase: ended ? 'post-copy' : subject.state, cancelable: !ended && (isJob ? mayOperate({ name }) : may('operator')) };
  }
  const isCanceled = subject.state === 'aborted' || failure?.name === 'Cancelled';
  return { created, ended, failure, state: isCanceled ? 'canceled' : failure ? 'failed' : 'succeeded', cancelable: false };
}

/** All records, or `null` if the cluster has none or they have yet to be read. @type {() => Map<string, Record<string, any>> | null} */
export const records = () => (hasRecords() && need('operation-records') ? db['operation-records'] : null);

/**
 * The record of a migration, job, drain or rebalance. It is also derived if it has not been read yet, or is no longer kept.
 * @type {(collection: string, subject: Record<string, any>) => Record<string, any>}
 */
export const recordOf = (collection, subject) => records()?.get(subject.id) ?? derive(collection, subject);

/** The bar of a running drain, and its label. @type {(drain: Record<string, any>) => { share: number, text: string }} */
export function drainProgress(drain) {
  const { guests_moved: moved = 0, guests_total: total } = drain;
  const percent = recordOf('operations', drain).percent ?? (total ? 100 * moved / total : 0);
  return { share: percent / 100, text: total === undefined ? 'Migrating VMs' : `${moved} of ${count(total, 'VM')} migrated` };
}

/** The subjects whose operations have not ended. @type {(collection: string) => Record<string, any>[]} */
export const unfinished = (collection) => [...db[collection].values()].filter((subject) => !recordOf(collection, subject).ended);

/** Resolves when an operation has ended, with its failure if it has one. @type {(collection: 'jobs' | 'migrations', id: string) => Promise<Failure | undefined>} */
export async function outcome(collection, id) {
  const list = hasRecords() ? 'operation-records' : collection;
  /** @type {() => Record<string, any> | undefined} */
  const find = () => (need(list) && db[list].has(id) ? recordOf(collection, db[list].get(id)) : undefined);
  await until(() => Boolean(find()?.ended));
  return find()?.failure;
}
