// The training job: progress, the user's metrics, sample generations and checkpoints.

import { $, keyed, make, text } from "./dom.js";
import { bytes, count, duration, loss, percent, whole } from "./format.js";
import { isFinished } from "./known.js";
import { isUnchangedLoop } from "./units.js";

const LISTED_SHARES = 8;
const ANNOUNCED_FILES = 10; // FILES_ANNOUNCED in queue/protocol/host.py
const CHECKPOINT_FOLDER = /^.*(checkpoint|ckpt|epoch|step)[-_=]?\d+\//;
const STEP_IN_NAME = /^.*(?:step[-_=]?|checkpoint-(?=\d+\/))(\d+)/; // The number in `checkpoint_7.pt` may be an epoch.

export function drawJob(s) {
  if (!s.members) return;
  drawFigures(s);
  drawTimeShares(s.job?.time_shares ?? []);
  drawSamples(s.samples ?? []);
  const sampled = !s.script || s.samples.length > 0;
  $("samples").parentNode.classList.toggle("unused", !sampled);
  $("checkpoints-title").parentNode.classList.toggle("full", !sampled);
  drawCheckpoints(s.checkpoints ?? [], s.export);
  const files = s.host?.script_files ?? [];
  drawScriptFiles(files);
  text($("checkpoints-number"), files.length ? "The host's" : "Number");
  $("checkpoints-empty").hidden = files.length > 0 || s.checkpoints?.length > 0;
  text($("checkpoints-empty"), s.script ? "The host has written no checkpoint of its own yet." : "No checkpoint has been written yet.");
}

function drawFigures({ data, host, job, progress, pace, phase, tokens, learning_rate: rate, logged }) {
  const done = job?.expected_steps ? job.step / job.expected_steps : progress ?? null;
  const epoch = data && Math.min(Math.floor(done === null ? data.done / data.ranges : done * data.epochs) + 1, data.epochs ?? Infinity);
  const left = phase === "stopped" || !pace.left_s ? "–" : duration(Math.ceil(pace.left_s)).replace(".0 s", " s");
  const finished = isFinished({ job });
  const figures = [
    job?.expected_steps ? ["Progress", percent(done), `batch ${whole(job.step)} of about ${whole(job.expected_steps)}`]
      : isUnchangedLoop(job) ? ["Progress", whole(job.step), "batches"]
      : done === null ? ["Progress", count(tokens), `tokens${data ? `, epoch ${whole(epoch)}` : ""}`]
      : ["Progress", percent(done), job?.steps ? `step ${whole(job.step)} of ${whole(job.steps)}` : `epoch ${whole(epoch)} of ${whole(data.epochs)}`],
    ...(finished ? [] : [["Time remaining", left, done !== null ? "" : isUnchangedLoop(job) ? "only the script knows its length" : "no end is known"]]),
    ...(job && !finished ? [["Speed-up", job.speedup ? `${job.speedup.toFixed(1)}×` : "–", speedupNote(job)]] : []),
    ...(host?.launch && host.fleet.length ? [] : sharesFigure(job?.shares ?? {})),
    ...(finished ? [] : [["Learning rate", rate ? rate.toExponential(2) : "–", ""]]),
    ...Object.entries(logged ?? {}).map(([name, value]) => [name, loss(value), "mean over members"]),
  ];
  keyed($("job"), figures, (_, index) => index,
    () => make("div", {}, make("dt", { class: "isolate" }), make("dd"), make("dd", { class: "note" })), fill);
  $("progress").hidden = done === null;
  $("progress").value = done ?? 0;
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

/** Return the script's checkpoints, newest first. The files of a folder such as `checkpoint-140` form one. */
function scriptCheckpoints(files) {
  const groups = new Map();
  for (const file of files) {
    const name = file.name.match(CHECKPOINT_FOLDER)?.[0] ?? file.name;
    groups.set(name, [...groups.get(name) ?? [], file]);
  }
  const checkpoints = [...groups].map(([name, parts]) => ({
    name,
    step: name.match(STEP_IN_NAME)?.[1],
    size: parts.reduce((sum, part) => sum + part.size_bytes, 0),
    age: Math.min(...parts.map((part) => part.age_s)),
    hasArrived: parts.every((part) => part.has_arrived),
  }));
  // The host learns only the newest files, so the oldest folder may lack some.
  const mayBeCut = files.length >= ANNOUNCED_FILES && checkpoints.length > 1 && checkpoints.at(-1).name.endsWith("/");
  return mayBeCut ? checkpoints.slice(0, -1) : checkpoints;
}

function drawScriptFiles(files) {
  $("script-files").parentNode.hidden = !files.length;
  const rows = scriptCheckpoints(files).map(({ name, step, size, age, hasArrived }) =>
    [step ? `Step ${whole(Number(step))}: ${name}` : name, bytes(size), duration(Math.max(1, age)), hasArrived ? "yes" : "not yet"]);
  keyed($("script-files"), rows, (_, index) => index,
    () => make("tr", {}, make("td", { class: "isolate" }), make("td", { class: "number" }), make("td", { class: "number" }), make("td")), fill);
}

function drawCheckpoints(checkpoints, command) {
  $("checkpoints").parentNode.hidden = $("export").hidden = !checkpoints.length;
  text($("export"), command ?? "");
  const scored = checkpoints.some((one) => one.score != null);
  text($("checkpoints-result"), scored ? "Score (lower is better)" : "Held-out loss");
  const rows = [...checkpoints].reverse().map((one) =>
    [`${parseInt(one.name, 10)}${one.best ? " (best)" : ""}`, count(one.tokens), loss(scored ? one.score ?? one.loss : one.loss)]);
  keyed($("checkpoints"), rows, (_, index) => index,
    () => make("tr", {}, make("td"), make("td", { class: "number" }), make("td", { class: "number" })), fill);
}

function fill(node, values) {
  values.forEach((value, at) => text(node.children[at], value));
}
