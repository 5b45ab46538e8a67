// openid-client 5 with its defaults: RS256, client_secret_basic, no PKCE.
import { createInterface } from "node:readline";
import { Issuer } from "openid-client-5";

const { issuer, id, secret, callback } = JSON.parse(process.env.INPUT);
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

// The test opens the URL as the user, and responds with the URL that the browser ends at.
async function visit(url) {
  console.log(String(url));
  return (await lines.next()).value;
}

const provider = await Issuer.discover(issuer);
const client = new provider.Client({ client_id: id, client_secret: secret, redirect_uris: [callback] });
const response = await visit(client.authorizationUrl({ scope: "openid profile email" }));
const tokens = await client.callback(callback, client.callbackParams(response));
const { name } = await client.userinfo(tokens);
const refreshed = await client.refresh(tokens);
const active = [(await client.introspect(refreshed.access_token)).active];
await client.revoke(refreshed.refresh_token);
active.push((await client.introspect(refreshed.access_token)).active);

const { sub, email } = tokens.claims();
console.log(JSON.stringify({ sub, email, name, refreshed: refreshed.claims().sub, active }));
