// Signs in through an identity provider, by OAuth 2's authorization code flow with PKCE.
//
// The browser talks to the provider itself. The node only verifies the access token, as it does for any client.

import { load, logInWithToken } from "./api.js";

/**
 * @typedef {object} Provider
 * @property {string} issuer
 * @property {string} url
 * @property {string} client_id
 * @property {Record<string, string>} parameters
 * @property {string} authorization_endpoint
 * @property {string} token_endpoint
 */

const PENDING = "provider-login";
const TIMEOUT_MS = 15_000;

/** @type {Provider[]} */
export const providers = [];

/**
 * Loads the providers, and completes the sign-in that the browser has returned from, if any.
 * @returns {Promise<string | false>} Why that sign-in failed.
 */
export async function loadProviders() {
  /** @type {Provider[]} */
  const loaded = await load("providers.json");
  providers.push(...loaded);
  const [answer, pending] = [new URLSearchParams(location.search), sessionStorage.getItem(PENDING)];
  if (!answer.has("state")) return false;
  sessionStorage.removeItem(PENDING);
  /** @type {{ issuer?: string, state?: string, verifier?: string, hash?: string }} */
  const { issuer, state, verifier = "", hash = "" } = JSON.parse(pending ?? "{}");
  history.replaceState(null, "", ownAddress() + hash);
  const provider = providers.find((known) => known.issuer === issuer);
  if (!provider || answer.get("state") !== state) return "The sign-in was not started in this tab. Try again.";
  try {
    await exchangeCode(provider, answer, verifier);
    return false;
  } catch (error) {
    return `The sign-in through ${issuer} failed: ${error instanceof Error ? error.message : error}`;
  }
}

/**
 * Leaves the page. It needs a secure context.
 * @param {Provider} provider
 * @returns {Promise<void>}
 */
export async function signIn(provider) {
  const [state, verifier] = [randomText(), randomText()];
  const challenge = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier));
  sessionStorage.setItem(PENDING, JSON.stringify({ issuer: provider.issuer, state, verifier, hash: location.hash }));
  const url = new URL(await endpoint(provider, "authorization_endpoint"));
  const values = {
    scope: "openid",
    nonce: randomText(),
    ...provider.parameters,
    response_type: "code",
    client_id: provider.client_id,
    redirect_uri: ownAddress(),
    state,
    code_challenge: base64Url(new Uint8Array(challenge)),
    code_challenge_method: "S256",
  };
  for (const [name, value] of Object.entries(values)) url.searchParams.set(name, value);
  location.assign(url);
}

/**
 * @param {Provider} provider
 * @param {URLSearchParams} answer The provider's redirect.
 * @param {string} verifier
 * @returns {Promise<void>}
 */
async function exchangeCode(provider, answer, verifier) {
  const code = answer.get("code");
  if (code === null) throw new Error(answer.get("error_description") ?? answer.get("error") ?? "no code came back");
  const { scope: _, ...parameters } = provider.parameters;
  const body = new URLSearchParams({
    ...parameters,
    grant_type: "authorization_code",
    client_id: provider.client_id,
    redirect_uri: ownAddress(),
    code,
    code_verifier: verifier,
  });
  const response = await ask(await endpoint(provider, "token_endpoint"), { method: "POST", body });
  const issued = await response.json().catch(() => ({}));
  if (!issued.access_token) throw new Error(issued.error_description ?? issued.error ?? `status ${response.status}`);
  await logInWithToken(issued.access_token);
}

/**
 * Discovers an endpoint that the nodes do not know, because only browsers reach the provider's URL.
 * @param {Provider} provider
 * @param {"authorization_endpoint" | "token_endpoint"} name
 * @returns {Promise<string>}
 */
async function endpoint(provider, name) {
  if (provider[name]) return provider[name];
  const response = await ask(`${provider.url.replace(/\/+$/, "")}/.well-known/openid-configuration`);
  const address = String((await response.json().catch(() => ({})))[name]);
  if (!address.startsWith("https://")) throw new Error(`the provider names no ${name} with https.`);
  return address;
}

/**
 * @param {string} url
 * @param {RequestInit} [options]
 * @returns {Promise<Response>}
 */
function ask(url, options) {
  return fetch(url, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => {
    throw new Error(`the provider did not answer. It must allow requests from ${location.origin} (CORS).`);
  });
}

/** @returns {string} What the provider must have as the client's redirect URI. */
function ownAddress() {
  return location.origin + location.pathname;
}

/** @returns {string} */
function randomText() {
  return base64Url(crypto.getRandomValues(new Uint8Array(32)));
}

/**
 * @param {Uint8Array} bytes
 * @returns {string}
 */
function base64Url(bytes) {
  const base64 = btoa(String.fromCharCode(...bytes));
  return base64.replace(/\+/g, "-").replace(/\//g, "_").replace(/=/g, "");
}
