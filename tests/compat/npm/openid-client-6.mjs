// openid-client 6 with its defaults, and with Basic authentication, which it percent-encodes.
import { createInterface } from "node:readline";
import * as oidc from "openid-client";

const { issuer, id, secret, callback } = JSON.parse(process.env.INPUT);
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

// The test opens the URL as the user, and responds with the URL that the browser ends at.
async function visit(url) {
  console.log(String(url));
  return (await lines.next()).value;
}

async function signIn(config) {
  const response = await visit(oidc.buildAuthorizationUrl(config, { redirect_uri: callback, scope: "openid profile" }));
  return oidc.authorizationCodeGrant(config, new URL(response));
}

async function lifeCycle(config) {
  const tokens = await signIn(config);
  const info = await oidc.fetchUserInfo(config, tokens.access_token, tokens.claims().sub);
  const refreshed = await oidc.refreshTokenGrant(config, tokens.refresh_token);
  const isActive = async () => (await oidc.tokenIntrospection(config, refreshed.access_token)).active;
  const before = await isActive();
  await oidc.tokenRevocation(config, refreshed.refresh_token);
  return [info.preferred_username, before, await isActive()];
}

const config = await oidc.discovery(new URL(issuer), id, secret);
const basic = await oidc.discovery(new URL(issuer), id, {}, oidc.ClientSecretBasic(secret));
// This makes it verify the signatures of ID tokens too.
oidc.enableNonRepudiationChecks(basic);
const result = { default: await lifeCycle(config), basic: await lifeCycle(basic) };

const device = await oidc.initiateDeviceAuthorization(basic, { scope: "openid" });
await visit(device.verification_uri_complete);
const tokens = await oidc.pollDeviceAuthorizationGrant(basic, device);
result.device = tokens.claims().sub;

await visit(oidc.buildEndSessionUrl(config, { id_token_hint: tokens.id_token }));
result.afterLogout = await oidc.refreshTokenGrant(config, tokens.refresh_token).catch((error) => error.error);
console.log(JSON.stringify(result));
