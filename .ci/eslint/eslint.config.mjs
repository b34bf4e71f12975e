// The ESLint configuration of .ci/lint: the recommended rules, for Node.js and browser code.
import js from "@eslint/js";
import globals from "globals";
import typescript from "typescript-eslint";

export default [
  js.configs.recommended,
  { languageOptions: { globals: { ...globals.node, ...globals.browser } } },
  // Scripts without an extension.
  { files: ["**/!(*.*)"] },
  ...typescript.configs.recommended.map((config) => ({ ...config, files: ["**/*.{ts,mts,cts}"] })),
];
