// For all JavaScript in the repository. It is here because the linter is installed with the client libraries.

import js from '@eslint/js';
import globals from 'globals';

// These files are older than the check.
const exempt = ['sim/src/cli/page/page.js', 'tests/clients/{bullmq,redlock,run,tls}.js'];
const dashboard = 'admin/src/http/dashboard/*.js';

export default [
  { ignores: [...exempt, '**/target/', '**/.venv/'] },
  js.configs.recommended,
  { ignores: [dashboard], languageOptions: { globals: globals.node } },
  { files: [dashboard], languageOptions: { globals: globals.browser } },
];
