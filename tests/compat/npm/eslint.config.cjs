// CommonJS, because `require` finds the installed packages through NODE_PATH.
const js = require("@eslint/js");

const globals = { console: "readonly", process: "readonly", URL: "readonly" };
module.exports = [js.configs.recommended, { languageOptions: { globals } }];
