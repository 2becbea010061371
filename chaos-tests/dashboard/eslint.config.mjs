// What a browser and Node.js have by themselves; every other name has to be imported.
const browser = ['AbortController', 'AbortSignal', 'DecompressionStream', 'ImageData', 'Intl', 'Node', 'URLSearchParams', 'WebSocket', 'WritableStream',
  'addEventListener', 'clearInterval', 'clearTimeout', 'crypto', 'document', 'fetch', 'getSelection', 'history',
  'innerHeight', 'localStorage', 'location', 'matchMedia', 'removeEventListener', 'requestAnimationFrame', 'scrollTo', 'scrollY', 'sessionStorage', 'setInterval', 'setTimeout'];
const node = ['Buffer', 'URL', 'console', 'process', 'innerWidth', 'performance', 'scrollBy'];
const globals = (names) => Object.fromEntries(names.map((name) => [name, 'readonly']));

const rules = Object.fromEntries(['array-callback-return', 'constructor-super', 'eqeqeq', 'getter-return', 'no-cond-assign', 'no-const-assign', 'no-constant-condition', 'no-dupe-args', 'no-dupe-else-if',
  'no-dupe-keys', 'no-duplicate-case', 'no-duplicate-imports', 'no-eval', 'no-fallthrough', 'no-func-assign', 'no-implied-eval', 'no-import-assign', 'no-redeclare', 'no-self-assign',
  'no-shadow-restricted-names', 'no-undef', 'no-unreachable', 'no-unsafe-finally', 'no-unsafe-negation', 'no-unused-vars', 'no-use-before-define', 'no-var', 'prefer-const', 'use-isnan', 'valid-typeof',
].map((name) => [name, 'error']));
rules['no-use-before-define'] = ['error', { functions: false, variables: false }];

export default [
  { rules, linterOptions: { reportUnusedDisableDirectives: 'error' } },
  { files: ['node/dashboard/web/**/*.js'], languageOptions: { globals: globals(browser) } },
  { files: ['chaos-tests/dashboard/*.mjs'], languageOptions: { globals: globals([...browser, ...node]) } },
];
