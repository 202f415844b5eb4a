// Resumes the previous session, and follows the changes that other tabs make.

import { $ } from "/static/dom.js";
import { postWithRetry } from "./client.js";
import { embed, reclassify } from "./inference.js";
import { restoreRecords } from "./persistence.js";
import { redrawAll } from "./redraw.js";
import { allPhotos, isPending } from "./state.js";
import { storage } from "./storage.js";

async function resume() {
  await storage.open(async (salt) => (await postWithRetry("key", salt)).key);
  // Keep what the user has typed in the meantime.
  const typed = $("labels").value;
  restoreRecords(await storage.readRecords());
  if (typed) $("labels").value = typed;
  embed(allPhotos().filter(isPending));
  reclassify();
  redrawAll();
}

/** Resolves when the stored state has been restored. Changes to the state must wait for it. */
export const sessionReady = resume();

storage.changes.onmessage = async ({ data: ids }) => {
  await sessionReady;
  restoreRecords(await storage.readRecords(ids));
  reclassify();
};
