// @ts-check
// Creates or edits a backup schedule.

import { Failure, get, send } from '../api.js';
import { h } from '../dom.js';
import { choice, entry, form, labels, matching, nameEntry, text } from '../form.js';
import { db, need } from '../store.js';
import { byName, say } from '../ui.js';

const RULES = { last: 'Latest', hourly: 'Hourly', daily: 'Daily', weekly: 'Weekly', monthly: 'Monthly', yearly: 'Yearly' };

/** @type {(typed?: string) => string[]} */
const words = (typed = '') => typed.split(/[\s,]+/).filter(Boolean);

/** @type {(schedule: import('godwit-api').components['schemas']['BackupSchedule']) => Record<string, any>} */
const valuesOf = ({ name, target, guests, at, days, time_zone: zone, keep }) =>
  ({ name, target: target.id, guests: Object.entries(guests).map((pair) => pair.join('=')).join(' '), at: at.join(' '), days: days.join(' '), zone, ...keep });

/** Without `id`, the schedule is a new one. @type {(params: string[]) => {title: string, render: () => Node}} */
export default function backupSchedule([id]) {
  /** @type {Record<string, any>} */
  const values = { at: '02:00', zone: Intl.DateTimeFormat().resolvedOptions().timeZone ?? 'UTC', daily: 7, weekly: 4 };
  const view = {};
  /** The values with which an edit began. @type {Record<string, any> | undefined} */
  let opened;
  const save = async () => {
    // The request replaces all settings, and would create the schedule again if it had been deleted.
    if (id && JSON.stringify(valuesOf(await get(`/v1/backup-schedules/${id}`))) !== JSON.stringify(opened)) {
      throw new Failure({ message: 'someone else has changed the schedule since you opened this form', fix: 'reload the page, and repeat your change' });
    }
    const made = await send('POST', '/v1/backup-schedules', {
      name: values.name, target: values.target, guests: labels(values.guests), at: words(values.at), days: words(values.days), time_zone: values.zone.trim(),
      keep: Object.fromEntries(Object.keys(RULES).map((rule) => [rule, Number(values[rule] ?? 0)])),
    });
    say(made.warnings?.length ? made.warnings.join(' ') : `Saved schedule ${values.name}`);
    location.hash = '#/backups';
  };
  return {
    title: id ? 'Edit backup schedule' : 'New backup schedule',
    render() {
      if (!need('backup-targets', 'backup-schedules')) return h('p', { class: 'empty' }, 'Loading…');
      const [targets, schedules] = [db['backup-targets'], db['backup-schedules']].map((all) => /** @type {any[]} */ (byName(/** @type {any} */ (all))));
      const edited = schedules.find((schedule) => schedule.id === id);
      if (edited && !opened) Object.assign(values, opened = valuesOf(edited));
      if (id && !opened) return h('div', { class: 'empty' }, h('h1', { tabindex: -1 }, 'Schedule not found'), h('p', {}, h('a', { href: '#/backups' }, 'Backups')));
      if (!targets.some((target) => target.id === values.target)) values.target = targets[0]?.id;
      const exists = schedules.some((schedule) => schedule.name === values.name);
      return h('div', { class: 'page' },
        h('p', { class: 'up' }, h('a', { href: '#/backups' }, 'Backups')),
        h('header', { class: 'title' }, h('h1', { tabindex: -1 }, id ? `Edit schedule ${values.name}` : 'New backup schedule')),
        !targets.length ? h('p', { class: 'empty' }, 'A schedule needs a ', h('a', { href: '#/new/backup-target' }, 'backup target'), '.')
          : form(view, id ? 'Save' : exists ? 'Replace schedule' : 'Create schedule', save,
            id ? null : nameEntry(values, exists ? 'A schedule with this name exists. Its settings will be replaced.' : undefined),
            entry('Target', choice(values, 'target', targets.map((target) => [target.id, target.name]))),
            entry('VM labels', text(values, 'guests', { placeholder: 'All VMs' }), matching(db.guests, values.guests, 'VM')),
            h('div', { class: 'entries' },
              entry('Times', text(values, 'at', { required: true }), 'For example 02:00 14:00'),
              entry('Days', text(values, 'days', { placeholder: 'Every day' }), 'For example mon thu'),
              entry('Time zone', text(values, 'zone', { required: true }), 'For example Europe/Berlin')),
            h('fieldset', {}, h('legend', {}, 'Backups to keep for each VM'),
              h('div', { class: 'entries' }, Object.entries(RULES).map(([rule, label]) => entry(label, text(values, rule, { type: 'number', min: 0, placeholder: 0 })))),
              h('small', {}, 'After each new backup, the schedule deletes its older ones that no rule keeps. If all are 0, it keeps every backup.'))));
    },
  };
}
