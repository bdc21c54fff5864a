// What a run counts. The API calls it tokens in every job.

import { text } from "./dom.js";

export const isUnchangedLoop = (job) => Boolean(job) && job.step !== null && !job.steps;

/** An unchanged loop counts examples, or whole batches if it has no loader that tells their size. */
export function inUnits(words, job) {
  if (!isUnchangedLoop(job)) return words;
  const [one, many, title] = job.batch > 1 ? ["example", "examples", "Examples"] : ["batch", "batches", "Batches"];
  return words.replace(/Tokens?/, title).replace("tokens", many).replace("token", one);
}

/** Reword the document's own labels. Each keeps its original words in `data-units`. */
export function drawUnits(job) {
  for (const node of document.querySelectorAll("[data-units]")) {
    node.dataset.units ||= node.textContent;
    text(node, inUnits(node.dataset.units, job));
  }
}
