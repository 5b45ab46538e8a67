// oidc-provider with one client. With a `directory` of accounts it also has claims, which it serves only as userinfo.
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

const { port, secret, callback, directory } = JSON.parse(process.env.INPUT);
const configuration = { clients: [{ client_id: "hearth", client_secret: secret, redirect_uris: [callback] }] };
if (directory) {
  configuration.claims = { profile: ["preferred_username"], email: ["email"], groups: ["groups"] };
  configuration.findAccount = (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...directory[sub] }) });
}
const provider = new Provider(`https://127.0.0.1:${port}`, configuration);
const tls = { cert: readFileSync("aegis.crt"), key: readFileSync("aegis.key") };
createServer(tls, provider.callback()).listen(port, "127.0.0.1");
