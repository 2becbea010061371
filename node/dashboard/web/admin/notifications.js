// The receivers of notifications.

import { may } from '../access.js';
import { send } from '../api.js';
import { h } from '../dom.js';
import { count } from '../format.js';
import { FILE, LIST, SECRET, TEXT, field, group, oneOf } from './fields.js';
import { deletion, panels } from './resource.js';

const TYPES = { webhook: 'Webhook', slack: 'Slack', ntfy: 'ntfy', smtp: 'Email' };
const HTTP = [
  field('url', 'URL', TEXT, { required: true, placeholder: 'https://hooks.example.org/godwit' }),
  field('token', 'Bearer token (optional)', SECRET),
];
const MAIL = [
  field('url', 'Server URL', TEXT, { required: true, placeholder: 'smtp://mail.example.org:587', hint: 'smtp:// requires STARTTLS, smtps:// uses TLS, and smtp+plain:// is not encrypted' }),
  field('from', 'Sender', TEXT, { required: true, placeholder: 'godwit@example.org' }),
  field('to', 'Recipients', LIST, { required: true, hint: 'One address per line' }),
];

const OPTIONAL = [
  ...group('Login (optional)', [field('user', 'User', TEXT), field('password', 'Password', SECRET)]),
  field('ca', 'CA certificates (optional)', FILE, { hint: 'In PEM format. The default is those of each host.' }),
];

export const notifications = panels({
  collection: 'receivers',
  title: 'Notifications',
  noun: 'receiver',
  about: 'Receivers are notified when a problem begins or ends. Their addresses and secrets cannot be read back.',
  columns: {
    Type: ({ type }) => TYPES[type],
    Delivered: ({ messages, error }) => [count(messages, 'message'), error && h('small', { class: 'bad' }, `The last delivery failed: ${error}`)],
  },
  mayChange: () => may('admin'),
  create: {
    fields: ({ type }) => [
      field('type', 'Type', oneOf(...Object.entries(TYPES))),
      ...(type === 'smtp' ? MAIL : HTTP),
      ...OPTIONAL,
    ],
  },
  edit: {
    about: 'Fill in what changes; an empty field keeps its value. A new URL needs the token or the password again.',
    fields: (_, { type }) => [...(type === 'smtp' ? MAIL : HTTP), ...OPTIONAL].map((one) => ({ ...one, required: false })),
    save: (path, changes) => send('PATCH', path, changes),
  },
  actions: [{ verb: 'Test', done: 'Sent a test message to', post: 'test' }, deletion('It will no longer be notified of problems.')],
});
