// The script of the two hidden frames that `session_check.rs` serves. The page's `data-frame` selects one.
"use strict";

// Whether the browser sends the session cookie from this frame. It does not if the application is on another
// site. Scripts cannot see that cookie, so this tries one with the same scope.
function hasSessionCookieAccess() {
  const probe = "__Host-hearth-probe=1";
  try {
    // The cookie is left to expire, because deleting it could disturb the same check in another tab.
    document.cookie = `${probe}; Path=/; Secure; SameSite=Lax; Max-Age=10`;
    return document.cookie.split("; ").includes(probe);
  } catch {
    return false;
  }
}

// The latest status for each question. Applications sign the user out on `error`, so a short outage of the
// server repeats this status instead.
const lastStatuses = new Map();

async function fetchStatus(query) {
  try {
    const response = await fetch(`/oauth2/check-session/status?${query}`, { signal: AbortSignal.timeout(10000) });
    if (response.ok) {
      lastStatuses.set(query, await response.json());
    }
  } catch (error) {
    console.warn("The session could not be checked:", error);
  }
  return lastStatuses.get(query) ?? "error";
}

// A message is a client ID, a space and the session state. Only the client ID can contain spaces.
async function answer({ data, origin, source }) {
  const separator = typeof data === "string" ? data.lastIndexOf(" ") : -1;
  if (separator < 1) {
    return;
  }
  const clientId = data.slice(0, separator);
  const query = new URLSearchParams({ client_id: clientId, origin, session_state: data.slice(separator + 1) });
  const status = await fetchStatus(query.toString());
  if (status === "refused") {
    console.error(`The client "${clientId}" needs the setting silent_sign_in and a redirect URI at ${origin}.`);
    return;
  }
  source.postMessage(hasSessionCookieAccess() ? status : "error", origin);
}

if (document.body.dataset.frame === "cookies") {
  // The result says nothing about the user, so any origin may have it.
  parent.postMessage(hasSessionCookieAccess() ? "supported" : "unsupported", "*");
} else {
  // An answer does not name its question, so the order must be kept.
  let queue = Promise.resolve();
  addEventListener("message", (event) => {
    queue = queue.then(() => answer(event)).catch(console.error);
  });
}
