// Signs in at the OpenID Connect provider. The broker exchanges the code, so the page never sees a token.

import { openIdStep, session } from "./api.js";

/** What this tab must remember while it is at the provider. */
const ATTEMPT = "hulse.sign-in";

/** The host of the provider, or `null` if the broker has none. */
export const providerName = () => openIdStep("provider").then((issuer) => issuer && new URL(issuer).host).catch(() => null);

/** @param {boolean} asksAgain Whether the provider asks for the password even if it still knows the user. */
export async function goToProvider(asksAgain) {
  const { url, state, verifier } = await openIdStep("start");
  sessionStorage.setItem(ATTEMPT, JSON.stringify({ state, verifier, hash: location.hash }));
  // A provider refuses a second `prompt`.
  location.assign(asksAgain && !new URL(url).searchParams.has("prompt") ? `${url}&prompt=login` : url);
}

/** If the provider has sent the browser here, starts the session and restores the link that the user had opened. */
export async function returnFromProvider() {
  const answer = new URLSearchParams(location.search);
  if (!answer.has("state")) return;
  const attempt = JSON.parse(sessionStorage.getItem(ATTEMPT) ?? "null");
  sessionStorage.removeItem(ATTEMPT);
  history.replaceState(null, "", location.pathname + (attempt?.hash ?? ""));
  if (attempt?.state !== answer.get("state")) {
    // A link of somebody else must neither start a session nor end one.
    if (session.csrf()) return;
    throw new Error("This sign-in was not started in this tab. Try again.");
  }
  const code = answer.get("code");
  if (!code) throw new Error(`The provider has refused: ${answer.get("error_description") ?? answer.get("error")}`);
  const granted = await openIdStep("finish", { "X-Hulse-Code": code, "X-Hulse-Verifier": attempt.verifier });
  session.forget();
  session.keep(granted);
}
