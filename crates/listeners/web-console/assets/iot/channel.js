// A session of the WebSocket API that is opened again after it was lost. Unlike the REST API, it reaches the topics of every broker.

import { ApiError, request, session } from "../api.js";

const RETRY_MS = 1000;
/** A refusal is unlikely to pass soon, and the server logs it. */
const RETRY_REFUSED_MS = 5000;

export class Channel {
  /** Why the last attempt has failed, until one succeeds. @type {ApiError | undefined} */
  error;
  /** @type {WebSocket | undefined} */
  #socket;
  #isOpening = false;
  #retryAt = 0;
  /** Counts the calls of `close`, each of which cancels an attempt. */
  #closings = 0;
  /** @type {import("../api.js").Json} */
  #lastFrame;
  #path;
  #handlers;

  /**
   * @param {string} path Below `/ws/v2/`, with its query.
   * @param {{check: () => Promise<unknown>, opened?: () => void, received: (frame: import("../api.js").Json) => void}} handlers
   *   `check` is a REST request that must succeed before each attempt.
   */
  constructor(path, handlers) {
    this.#path = `/ws/v2/${path}`;
    this.#handlers = handlers;
  }

  get isOpen() {
    return this.#socket?.readyState === WebSocket.OPEN;
  }

  /** Begins an attempt if one is due. The channel has no timer of its own, so that a hidden tab stays silent. */
  keepOpen() {
    if (this.isOpen || this.#isOpening || performance.now() < this.#retryAt) return;
    this.#isOpening = true;
    this.#open().then(() => (this.#retryAt = performance.now() + RETRY_MS), (error) => this.fail(error)).finally(() => (this.#isOpening = false));
  }

  /** Sends a frame if the channel is open. @param {import("../api.js").Json} frame */
  send(frame) {
    if (this.isOpen) this.#socket?.send(JSON.stringify(frame));
  }

  /** Closes the socket, and delays the next attempt. @param {ApiError} error */
  fail(error) {
    this.close();
    this.error = error;
    this.#retryAt = performance.now() + (error.kind === "denied" || error.kind === "refused" ? RETRY_REFUSED_MS : RETRY_MS);
  }

  /** No frame is received after this, until `keepOpen` is called again.
   * @param {import("../api.js").Json} [lastFrame] It is sent first, also on a socket that is still being opened. */
  close(lastFrame) {
    this.#closings++;
    this.#lastFrame = lastFrame;
    if (lastFrame) this.send(lastFrame);
    // Chromium reports an error if a socket is closed during its handshake, so `#open` closes that one afterwards.
    this.#socket?.close();
    this.#socket = undefined;
  }

  async #open() {
    const closings = this.#closings;
    await this.#handlers.check();
    if (closings !== this.#closings || document.hidden) return;
    const url = new URL(this.#path, location.origin.replace(/^http/, "ws"));
    // A browser cannot set headers on a WebSocket.
    url.searchParams.set("csrf", session.csrf() ?? "none");
    const socket = new WebSocket(url);
    const isAccepted = await new Promise((resolve) => {
      socket.onopen = () => resolve(true);
      socket.onclose = () => resolve(false);
    });
    if (closings !== this.#closings) {
      if (isAccepted && this.#lastFrame) socket.send(JSON.stringify(this.#lastFrame));
      return socket.close();
    }
    if (!isAccepted) throw await this.#whyRefused();
    socket.onmessage = ({ data }) => socket === this.#socket && this.#handlers.received(JSON.parse(data));
    [this.#socket, this.error] = [socket, undefined];
    this.#handlers.opened?.();
  }

  /** A browser hides the response to a handshake. A plain request fails in the same way as far as permissions go. */
  async #whyRefused() {
    const error = await request("GET", this.#path).then(() => null, (failure) => failure);
    if (error && error.kind !== "refused" && error.kind !== "missing") return error;
    return new ApiError("refused", "The server did not open the topic. Check that its namespace exists, that webSocketServiceEnabled is true, and that any reverse proxy passes WebSockets on.");
  }
}
