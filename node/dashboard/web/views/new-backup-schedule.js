// A new backup schedule.

import { send } from '../api.js';
import { h } from '../dom.js';
import { choice, entry, form, labels, matching, nameEntry, text } from '../form.js';
import { db, need } from '../store.js';
import { byName, say } from '../ui.js';

const RULES = { last: 'Latest', hourly: 'Hourly', daily: 'Daily', weekly: 'Weekly', monthly: 'Monthly', yearly: 'Yearly' };

/** @type {(typed?: string) => string[]} */
const words = (typed = '') => typed.split(/[\s,]+/).filter(Boolean);

/** @returns {{title: string, render: () => Node}} */
export default function newBackupSchedule() {
  const values = { at: '02:00', zone: Intl.DateTimeFormat().resolvedOptions().timeZone ?? 'UTC', daily: 7, weekly: 4 }, view = {};
  const save = async () => {
    const made = await send('POST', '/v1/backup-schedules', {
      name: values.name, target: values.target, guests: labels(values.guests), at: words(values.at), days: words(values.days), time_zone: values.zone.trim(),
      keep: Object.fromEntries(Object.keys(RULES).map((rule) => [rule, Number(values[rule] ?? 0)])),
    });
    say(made.warnings?.length ? made.warnings.join(' ') : `Saved schedule ${values.name}`);
    location.hash = '#/backups';
  };
  return {
    title: 'New backup schedule',
    render() {
      if (!need('backup-targets', 'backup-schedules')) return h('p', { class: 'empty' }, 'Loading…');
      const targets = byName(db['backup-targets']);
      if (!db['backup-targets'].has(values.target)) values.target = targets[0]?.id;
      const exists = [...db['backup-schedules'].values()].some((schedule) => schedule.name === values.name);
      return h('div', { class: 'page' },
        h('p', { class: 'up' }, h('a', { href: '#/backups' }, 'Backups')),
        h('header', { class: 'title' }, h('h1', { tabindex: -1 }, 'New backup schedule')),
        !targets.length ? h('p', { class: 'empty' }, 'A schedule needs a ', h('a', { href: '#/new/backup-target' }, 'backup target'), '.')
          : form(view, exists ? 'Replace schedule' : 'Create schedule', save,
            nameEntry(values, exists ? 'A schedule with this name exists. Its settings will be replaced.' : undefined),
            entry('Target', choice(values, 'target', targets.map(({ id, name }) => [id, name]))),
            entry('VM labels', text(values, 'guests', { placeholder: 'All VMs' }), matching(db.guests, values.guests, 'VM')),
            h('div', { class: 'entries' },
              entry('Times', text(values, 'at', { required: true }), 'For example 02:00 14:00'),
              entry('Days', text(values, 'days', { placeholder: 'Every day' }), 'For example mon thu'),
              entry('Time zone', text(values, 'zone', { required: true }), 'For example Europe/Berlin')),
            h('fieldset', {}, h('legend', {}, 'Backups to keep for each VM'),
              h('div', { class: 'entries' }, Object.entries(RULES).map(([rule, label]) => entry(label, text(values, rule, { type: 'number', min: 0, placeholder: 0 })))),
              h('small', {}, 'The schedule deletes its backups that no rule keeps. If all are 0, it keeps every backup.'))));
    },
  };
}
