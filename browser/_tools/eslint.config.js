import js from "@eslint/js";
import globals from "globals";

// The client may use only the globals that browsers and Node both have.
export default [
  js.configs.recommended,
  { languageOptions: { ecmaVersion: 2022, globals: globals["shared-node-browser"] }, rules: { eqeqeq: "error", "prefer-const": "error" } },
  { files: ["examples/**"], languageOptions: { globals: globals.browser } },
  { files: ["**/*.jsx"], languageOptions: { parserOptions: { ecmaFeatures: { jsx: true } } } },
];
