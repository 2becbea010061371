// A new backup target: a new or an existing restic repository.

import { Failure, send } from '../api.js';
import { h } from '../dom.js';
import { entry, form, nameEntry, text } from '../form.js';
import { say } from '../ui.js';

const SECRET = { type: 'password', autocomplete: 'new-password' };
const S3_FIELDS = ['endpoint', 'region', 'access_key', 'secret_key', 'session_token'];

/** @returns {{title: string, render: () => Node}} */
export default function newBackupTarget() {
  const values = { location: '' }, view = {};
  const isS3 = () => values.location.trim().startsWith('s3://');
  const create = async (tell) => {
    // The cluster does not need the password again, so a typo would go unnoticed until a disaster.
    if (values.password !== values.repeated) throw new Failure({ message: 'the passwords do not match' });
    const s3 = isS3() ? S3_FIELDS.map((name) => [name, values[name]?.trim() || undefined]) : [];
    tell('Opening the repository…');
    const made = await send('POST', '/v1/backup-targets', { name: values.name, location: values.location.trim(), password: values.password, ...Object.fromEntries(s3) });
    say(made.warnings?.length ? made.warnings.join(' ') : `Created target ${values.name}`);
    location.hash = '#/backups';
  };
  return {
    title: 'New backup target',
    render: () => h('div', { class: 'page' },
      h('p', { class: 'up' }, h('a', { href: '#/backups' }, 'Backups')),
      h('header', { class: 'title' }, h('h1', { tabindex: -1 }, 'New backup target')),
      form(view, 'Create target', create,
        nameEntry(values),
        entry('Location', text(values, 'location', { required: true, placeholder: '/mnt/backups or s3://bucket/path' }), 'A directory must be shared storage, mounted at the same path on every node'),
        entry('Password', text(values, 'password', { ...SECRET, required: true }), 'Opens the repository, or encrypts a new one. Keep it outside the cluster: a new cluster cannot restore the backups without it.'),
        entry('Repeat the password', text(values, 'repeated', { ...SECRET, required: true })),
        isS3() ? [
          entry('S3 endpoint', text(values, 'endpoint', { type: 'url', placeholder: 'https://s3.example.com' }), 'Leave empty for AWS'),
          entry('Region', text(values, 'region', { placeholder: 'us-east-1' })),
          entry('Access key', text(values, 'access_key', { required: Boolean(values.secret_key) })),
          entry('Secret key', text(values, 'secret_key', { ...SECRET, required: Boolean(values.access_key) })),
          entry('Session token', text(values, 'session_token', SECRET), 'Only for temporary credentials'),
        ] : null)),
  };
}
