// The tables of the script's checkpoints and of the host's.

import { $, fill, keyed, make, text } from "./dom.js";
import { bytes, count, duration, loss, whole } from "./format.js";
import { known } from "./known.js";

const ANNOUNCED_FILES = 10; // FILES_ANNOUNCED in queue/protocol/host.py
const CHECKPOINT_FOLDER = /^.*(checkpoint|ckpt|epoch|step)[-_=]?\d+\//;
const STEP_IN_NAME = /^.*(?:step[-_=]?|checkpoint-(?=\d+\/))(\d+)/; // The number in `checkpoint_7.pt` may be an epoch.

let stepOf = null; // converts merged tokens to a step, if the job's history has steps

export function setCheckpointSteps(convert) {
  stepOf = convert;
  if (known.status?.members) drawCheckpoints(known.status);
}

export function drawCheckpoints(s) {
  drawHostCheckpoints(s.checkpoints ?? [], s.export);
  const files = s.host?.script_files ?? [];
  drawScriptFiles(files);
  text($("checkpoints-number"), files.length ? "The host's" : "Number");
  $("checkpoints-empty").hidden = files.length > 0 || s.checkpoints?.length > 0;
  text($("checkpoints-empty"), s.script ? "The host has written no checkpoint of its own yet." : "No checkpoint has been written yet.");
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

function drawHostCheckpoints(checkpoints, command) {
  $("checkpoints").parentNode.hidden = $("export").hidden = !checkpoints.length;
  text($("export"), command ?? "");
  const scored = checkpoints.some((one) => one.score != null);
  text($("checkpoints-result"), scored ? "Score (lower is better)" : "Held-out loss");
  $("checkpoints-step").hidden = !stepOf;
  $("checkpoints-tokens").hidden = Boolean(stepOf);
  const reached = (tokens) => (stepOf ? whole(stepOf(tokens)) : count(tokens));
  const rows = [...checkpoints].reverse().map((one) =>
    [`${parseInt(one.name, 10)}${one.best ? " (best)" : ""}`, reached(one.tokens), loss(scored ? one.score ?? one.loss : one.loss)]);
  keyed($("checkpoints"), rows, (_, index) => index,
    () => make("tr", {}, make("td"), make("td", { class: "number" }), make("td", { class: "number" })), fill);
}
