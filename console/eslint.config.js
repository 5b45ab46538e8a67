import js from '@eslint/js';
import hooks from 'eslint-plugin-react-hooks';
import typescript from 'typescript-eslint';

const globals = (...names) => Object.fromEntries(names.map((name) => [name, 'readonly']));

export default typescript.config(
  { ignores: ['dist', 'src/api/generated'] },
  js.configs.recommended,
  {
    files: ['src/**/*.{ts,tsx}'],
    extends: [typescript.configs.strict, hooks.configs['recommended-latest']],
    rules: {
      eqeqeq: ['error', 'smart'],
      'no-restricted-syntax': [
        'error',
        {
          selector:
            'JSXAttribute[name.name="dangerouslySetInnerHTML"], MemberExpression[property.name=/^(inner|outer)HTML$/]',
          message: "Users' text must stay text: build elements instead of HTML.",
        },
      ],
    },
  },
  {
    files: ['**/*.{js,mjs}'],
    // Tests also contain functions that run in the page.
    languageOptions: {
      globals: globals(
        'process',
        'console',
        'Buffer',
        'URL',
        'fetch',
        'setTimeout',
        'performance',
        'window',
        'document',
      ),
    },
  },
);
