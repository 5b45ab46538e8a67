// A single-page application that uses keycloak-js. It prints a line for each thing that happens.
/* global document, location, sessionStorage, addEventListener, open */
import Keycloak from "/lib/keycloak.js";

const url = document.body.dataset.server;

// The first segment of the path selects how the application starts.
const mode = location.pathname.split("/")[1];
const keycloak = new Keycloak(mode === "generic" ? { oidcProvider: url, clientId: "generic" } : { url, realm: "web", clientId: "spa" });
const options = {
  required: { onLoad: "login-required" },
  generic: { onLoad: "login-required", scope: "profile" },
  check: { onLoad: "check-sso" },
  silent: { onLoad: "check-sso", silentCheckSsoRedirectUri: `${location.origin}/silent-check-sso.html` },
}[mode];

// A redirect through the server loads the page a second time.
const loads = Number(sessionStorage.getItem(location.pathname)) + 1;
sessionStorage.setItem(location.pathname, loads);

function print(text) {
  document.querySelector("pre").append(`${text}\n`);
}

const actions = {
  async refresh() {
    const oldToken = keycloak.token;
    await keycloak.updateToken(-1);
    const userinfo = await keycloak.loadUserInfo();
    print(`${keycloak.token === oldToken ? "old" : "new"} token of ${userinfo.preferred_username}`);
  },
  // Asks a session frame of its own, first for a client of another origin. Answers come in order.
  async ask() {
    const frame = Object.assign(document.createElement("iframe"), { src: `${url}/oauth2/check-session` });
    const answers = [];
    addEventListener("message", ({ data, source }) => {
      if (source === frame.contentWindow) {
        answers.push(data);
        print(`answers: [${answers}]`);
      }
    });
    frame.onload = () => {
      for (const message of [`elsewhere ${keycloak.sessionId}`, "spa another-session", `spa ${keycloak.sessionId}`]) {
        frame.contentWindow.postMessage(message, url);
      }
    };
    document.body.append(frame);
  },
  async logout() {
    await keycloak.logout({ redirectUri: `${location.origin}/silent/goodbye` });
  },
  async "logout-in-another-tab"() {
    open("/silent/logout");
  },
};

for (const [name, action] of Object.entries(actions)) {
  const button = Object.assign(document.createElement("button"), { id: name, textContent: name });
  button.onclick = () => action().catch(print);
  document.body.append(button);
}
keycloak.onAuthLogout = () => print("the session has ended");

try {
  await keycloak.init(options);
  const user = keycloak.authenticated ? keycloak.tokenParsed.preferred_username : "nobody";
  const role = keycloak.hasRealmRole("editor") ? " (editor)" : "";
  print(`${user}${role} at ${location.pathname}${location.search}${location.hash} after ${loads} loads`);
  if (location.pathname === "/silent/logout") {
    await actions.logout();
  }
} catch (error) {
  print(`init failed: ${error} ${JSON.stringify(error)}`);
}
