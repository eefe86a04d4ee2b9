/** Signs the user in, with the authorization code flow and PKCE. The tokens last until the tab closes. */

import { UserManager } from "oidc-client-ts";
import { provider } from "./settings.js";

const here = location.origin + location.pathname;
// The client says when a token needs renewal, so the library need not watch the time.
const users = provider && new UserManager({ redirect_uri: here, automaticSilentRenew: false, ...provider });

/** Completes a sign-in if the provider has just sent the user back. */
export async function finishSignIn() {
  if (!users || !new URLSearchParams(location.search).has("state")) return;
  await users.signinRedirectCallback().finally(() => history.replaceState(null, "", here));
}

/** Returns the user's access token, and nothing for a guest. */
export async function token({ renew = false } = {}) {
  if (!users) return sessionStorage.getItem("test-token");
  return (await (renew ? users.signinSilent() : users.getUser()))?.access_token;
}

export async function signIn() {
  if (users) return users.signinRedirect();
  sessionStorage.setItem("test-token", prompt("Paste a test token") ?? "");
  location.reload();
}

export function signOut() {
  sessionStorage.clear();
  location.reload();
}
