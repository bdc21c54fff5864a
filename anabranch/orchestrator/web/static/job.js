// The training job: progress, the user's metrics and sample generations.

import { drawCheckpoints } from "./checkpoints.js";
import { $, fill, keyed, make, text } from "./dom.js";
import { count, duration, loss, percent, whole } from "./format.js";
import { isFinished } from "./known.js";
import { isUnchangedLoop } from "./units.js";

const LISTED_SHARES = 8;
const SCRIPT_LOSS = "loss"; // as in queue/protocol/messages.py

export function drawJob(s) {
  if (!s.members) return;
  drawFigures(s);
  drawTimeShares((!s.host?.ending && s.job?.time_shares) || []);
  drawSamples(s.samples ?? []);
  const sampled = !s.script || s.samples.length > 0;
  $("samples").parentNode.classList.toggle("unused", !sampled);
  $("checkpoints-title").parentNode.classList.toggle("full", !sampled);
  $("checkpoints-title").parentNode.classList.toggle("unused", Boolean(s.host?.ending)); // The launcher deletes the host's.
  drawCheckpoints(s);
}

function drawFigures({ data, host, job, progress, pace, phase, tokens, learning_rate: rate, logged, heldout, loss: training }) {
  const done = job?.expected_steps ? job.step / job.expected_steps : progress ?? null;
  const epoch = data && Math.min(Math.floor(done === null ? data.done / data.ranges : done * data.epochs) + 1, data.epochs ?? Infinity);
  const left = phase === "stopped" || !pace.left_s ? "–" : duration(Math.ceil(pace.left_s)).replace(".0 s", " s");
  const finished = isFinished({ job }) || Boolean(host?.ending);
  const speedup = finished ? host?.speedup : job?.speedup;
  const figures = [
    job?.expected_steps ? ["Progress", percent(done), `batch ${whole(job.step)} of about ${whole(job.expected_steps)}`]
      : isUnchangedLoop(job) ? ["Progress", whole(job.step), "batches"]
      : done === null ? ["Progress", count(tokens), `tokens${data ? `, epoch ${whole(epoch)}` : ""}`]
      : ["Progress", percent(done), job?.steps ? `step ${whole(job.step)} of ${whole(job.steps)}` : `epoch ${whole(epoch)} of ${whole(data.epochs)}`],
    ...(finished ? [] : [["Time remaining", left, done !== null ? "" : isUnchangedLoop(job) ? "only the script knows its length" : "no end is known"]]),
    ...(job && (speedup || !finished) ? [["Speed-up", speedup ? `${speedup.toFixed(1)}×` : "–", speedupNote(job)]] : []),
    ...(host?.launch && host.fleet.length ? [] : sharesFigure(job?.shares ?? {})),
    ...(finished ? [] : [["Learning rate", rate ? rate.toExponential(2) : "–", ""]]),
    ...(job && heldout.length && training !== null ? [["Training loss", loss(training), ""]] : []), // Otherwise it heads the curve.
    ...Object.entries(logged ?? {}).filter(([name]) => name !== SCRIPT_LOSS).map(([name, value]) => [name, loss(value), job ? "as the script has logged it" : "mean over members"]),
  ];
  keyed($("job"), figures, (_, index) => index,
    () => make("div", {}, make("dt", { class: "isolate" }), make("dd"), make("dd", { class: "note" })), fill);
  $("progress").hidden = done === null;
  $("progress").value = done ?? 0;
  $("method").hidden = !job?.method;
  text($("method"), job?.method ? `In this job, ${job.method}.` : "");
}

function drawTimeShares(shares) {
  $("time-card").classList.toggle("unused", shares.length === 0);
  const draw = (id, tag, update) => keyed($(id), shares, ({ cause }) => cause, ({ cause }) => make(tag, { "data-cause": cause }), update);
  draw("time-bar", "i", (part, { share }) => { part.style.flexGrow = 100 * share; });
  draw("time-shares", "li", (item, { words, share }) => text(item, `${words} ${Math.round(100 * share)} %`));
}

/** The shares add up to more than 100 % if they train further batches. */
function sharesFigure(shares) {
  const workers = Object.entries(shares).sort(([, a], [, b]) => b - a);
  if (workers.length < 2) return [];
  const listed = workers.slice(0, LISTED_SHARES).map(([name, share]) => `${name} ${percent(share)}`);
  if (workers.length > LISTED_SHARES) listed.push(`${workers.length - LISTED_SHARES} more`);
  return [["Largest share of the script's batches", percent(workers[0][1]), listed.join(", ")]];
}

function speedupNote({ discount, is_measured: isMeasured }) {
  const estimate = `${isMeasured ? "measured" : "estimated"}, over the fastest worker alone`;
  return discount < 1 ? `${estimate}; ${(1 / discount).toFixed(1)}× the passes` : estimate;
}

function drawSamples(samples) {
  $("samples-empty").hidden = samples.length > 0;
  const rows = [...samples].reverse().map((one, at, all) =>
    [one.prompt === all[at - 1]?.prompt ? "" : one.prompt, `after ${count(one.tokens)} tokens`, one.text.trim()]);
  keyed($("samples"), rows, (_, index) => index,
    () => make("li", {}, make("strong", { class: "isolate" }), make("p", { class: "muted" }), make("p", { class: "isolate" })), fill);
}
