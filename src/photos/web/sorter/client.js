// Requests to the node, with retries, and their errors in the user's words.

import { request } from "/static/api.js";
import { redrawStatus } from "./redraw.js";
import { state } from "./state.js";

const RETRY_DELAY_MS = 2000;
const NEW_LINK_HINT =
  "Ask for a new address: the command “dlc page” prints it. What you have done is kept.";

/** The messages for retryable failures, by HTTP status. A network failure has no status. */
const RETRY_MESSAGES = new Map([
  [undefined, `The sorting computer does not answer. ${NEW_LINK_HINT}`],
  [401, `This address has ended, or is not complete. ${NEW_LINK_HINT}`],
  [503, "The sorting computer cannot work at the moment. This page tries again."],
]);

/** Replacements for technical messages, by the `code` of the error response. */
const ERROR_MESSAGES = new Map([
  [
    "heif_unavailable",
    "The sorting computer cannot read iPhone photographs yet. Ask the person who looks after it.",
  ],
  ["heif_invalid", "This file is damaged."],
]);

export const describeError = (error) => ERROR_MESSAGES.get(error.code) ?? error.message;

/** Posts until the node responds. Resolves with `undefined` once `isNeeded` returns false. */
export async function postWithRetry(path, body, isNeeded = () => true) {
  while (isNeeded()) {
    try {
      const response = await request(path, body);
      state.connectionProblem = "";
      return response;
    } catch (error) {
      if (!RETRY_MESSAGES.has(error.status)) throw error;
      state.connectionProblem = RETRY_MESSAGES.get(error.status);
      redrawStatus();
      await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));
    }
  }
  state.connectionProblem = "";
}
