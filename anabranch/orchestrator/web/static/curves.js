// Charts of the run's history.

import { fromZero, share } from "./axes.js";
import { Lines, rates } from "./charts.js";
import { setCheckpointSteps } from "./checkpoints.js";
import { $ } from "./dom.js";
import { count, duration, loss, percent } from "./format.js";
import { known } from "./known.js";
import { drawScriptCurves } from "./script_curves.js";
import { inUnits } from "./units.js";
import { View } from "./views.js";

const EVERY_MS = 5000;

const SPEEDS = [["merged", "accent"], ["trained", "muted", "thin"]];
const losses = new Lines($("losses"), [["held out", "accent"], ["workers' own", "muted", "thin"]], loss, count);
const view = new View();
const speed = new Lines($("speed"), SPEEDS, count, duration, { view, range: fromZero });
const workers = new Lines($("workers"), [["participating", "accent"], ["live", "muted", "thin"]], count, duration, { view, range: fromZero });
const useful = new Lines($("useful"), [["goodput", "good"]], percent, duration, { view, range: share });

let newest = 0; // counts the requests, so that a late answer about the previous job is dropped
let timer = 0;
let bySteps = false;

/** Poll the history. */
export async function followHistory() {
  clearTimeout(timer);
  const mine = (newest += 1);
  try {
    const answer = await fetch("api/history");
    const history = answer.ok && await answer.json();
    if (history && mine === newest) drawHistory(history);
  } catch { /* the banner already reports the lost connection */ }
  if (mine === newest) timer = setTimeout(followHistory, EVERY_MS);
}

/** Begin again with the host's next job. */
export function restartHistory() {
  for (const chart of [losses, speed, workers, useful]) chart.clear();
  $("losses-empty").hidden = false;
  setCheckpointSteps(null);
  followHistory();
}

/** A held-out loss or a checkpoint is stored with the tokens that were merged by then. */
function stepAt(merged, tokens, steps) {
  const row = tokens.findIndex((reached) => reached >= merged);
  return steps.at(row);
}

/** The names depend on the history and on the status, of which either may come first. */
export function nameCharts() {
  const worded = (words) => inUnits(words, known.status?.job);
  losses.setNames(...(bySteps ? ["Loss over steps", "step"] : ["Loss over tokens merged", "tokens merged"].map(worded)));
  speed.setNames(bySteps ? "Steps per minute" : worded("Tokens per second"), "after");
}

export function drawHistory({ run, heldout, steps: length, script_curves: scriptCurves }) {
  if (scriptCurves) drawScriptCurves(scriptCurves);
  if (!run?.time?.length) return;
  const after = run.time.map((time) => time - run.time[0]);
  bySteps = length && run.loss.every((value, at) => value === null || run.done[at] !== null); // Older releases stored none.
  const steps = bySteps && run.done.map((share) => Math.round((share ?? 0) * length));
  const places = heldout.map(([at]) => (bySteps ? stepAt(at, run.tokens, steps) : at));
  setCheckpointSteps(bySteps ? (merged) => stepAt(merged, run.tokens, steps) : null);
  nameCharts();
  losses.draw([places, heldout.map(([, value]) => value)], [bySteps ? steps : run.tokens, run.loss]);
  $("losses-empty").hidden = !$("losses").hidden;
  speed.setSeries(bySteps ? [["steps", "accent"]] : SPEEDS);
  const counters = bySteps ? [run.done.map((share) => 60 * share * length)] : [run.tokens, run.trained];
  speed.draw(...counters.map((counter) => [after, rates(after, counter)]));
  workers.draw([after, run.participating], [after, run.live]);
  useful.draw([after, run.goodput]);
}
