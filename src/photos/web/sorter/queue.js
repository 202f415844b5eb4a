// A work queue of photos, with batching and bounded concurrency.

import { describeError } from "./client.js";
import { savePhotos } from "./persistence.js";
import { scheduleRedraw } from "./redraw.js";
import { isPending, isPresent } from "./state.js";

export class PhotoQueue {
  #waiting = [];
  #running = 0;

  /**
   * Calls `process` with up to `batchSize()` photos, at most `concurrency` times at once. If it
   * rejects, the error is recorded on every photo of the batch.
   */
  constructor({ concurrency, batchSize, process }) {
    this.concurrency = concurrency;
    this.batchSize = batchSize;
    this.process = process;
  }

  push(photo) {
    this.#waiting.push(photo);
    // Deferred, so that photos that are pushed together form a batch.
    queueMicrotask(() => this.#dispatch());
  }

  #dispatch() {
    while (this.#running < this.concurrency && this.#waiting.length) {
      const batch = this.#waiting.splice(0, this.batchSize()).filter(isPresent);
      if (batch.length) this.#run(batch);
    }
  }

  async #run(batch) {
    this.#running += 1;
    try {
      await this.process(batch);
    } catch (error) {
      for (const photo of batch) photo.error = describeError(error);
    }
    this.#running -= 1;
    savePhotos(batch.filter((photo) => !isPending(photo)));
    this.#dispatch();
    scheduleRedraw();
  }
}
