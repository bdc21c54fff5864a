// The phase and the figures at the top.

import { $, announce, attr, keyed, make, text } from "./dom.js";
import { OUTCOMES } from "./ending.js";
import { bytes, count, duration, loss, percent, plural, whole } from "./format.js";
import { isFinished, isOver } from "./known.js";
import { isPreparing } from "./machines.js";
import { inUnits } from "./units.js";

const GLYPHS = { good: "●", warn: "▲", bad: "✕", quiet: "○" };

export function drawHead(s) {
  const launch = s.host?.launch;
  const title = launch?.project || s.run;
  text($("run"), title);
  $("launch-control").hidden = !launch;
  if (s.host?.ending) drawEnding(s, title);
  else drawPhase(s, title);
  drawAbout(s);
}

/** The run's own findings are outdated once its launch has ended. */
function drawEnding({ address, host: { ending } }, title) {
  const { tone, glyph } = OUTCOMES[ending.outcome];
  text($("phase"), ending.says);
  text($("hint"), `${ending.outcome === "finished" ? "" : "The terminal says how to go on. "}To keep this summary, type in the project's folder: anabranch report ${address}`);
  attr($("phase-line"), "data-tone", tone);
  text($("phase-glyph"), glyph);
  drawFindings([]);
  document.title = `${ending.outcome} · ${title} · anabranch`;
  announce(`${title}: ${ending.says}`);
}

function drawPhase(s, title) {
  const findings = s.findings ?? [];
  const stands = findings.find((finding) => finding.says === s.phase); // the finding that blocks the run
  const tone = ["bad", "warn"].find((one) => findings.some((finding) => finding.tone === one)) ?? (isFinished(s) ? "good" : stands?.tone ?? "good");
  text($("phase"), s.phase);
  const needsWorker = stands?.kind === "no model yet" || stands?.kind === "no worker";
  const awaitsLauncher = isFinished(s) && s.host?.launch && s.host.fleet.length > 0; // The script may still fail.
  text($("hint"), awaitsLauncher ? "the script runs to its end, and then its files are fetched"
    : needsWorker && isPreparing(s) ? "the launcher is preparing its machines" : stands?.remedy ?? "");
  attr($("phase-line"), "data-tone", tone);
  text($("phase-glyph"), isFinished(s) && tone === "good" && !awaitsLauncher ? "✓" : GLYPHS[tone]);
  drawFindings(findings.filter((finding) => finding !== stands));
  const worst = findings[0];
  document.title = `${worst?.tone === "quiet" || !worst ? s.phase : worst.says} · ${title} · anabranch`;
  announce(`${title}: ${s.phase}. ${findings.map((finding) => `${finding.says}; ${finding.remedy}`).join(". ")}`);
}

function drawAbout(s) {
  const launch = s.host?.launch;
  text($("release"), s.release);
  text($("invite-at"), s.address);
  text($("join"), s.script ? `anabranch launch ${s.address} -- python train.py` : `anabranch worker ${s.address}`);
  if (!s.members) return;
  const { data, pace, trains } = s;
  const place = launch && `with its host on ${launch.host_on || "the launching machine"}`;
  text($("about"), [place, s.host?.job > 1 ? `job ${s.host.job}` : "", trains, s.parameters ? `${count(s.parameters)} parameters` : "", data ? `${count(data.items)} items of data` : "",
    pace.elapsed_s ? `for ${duration(pace.elapsed_s)}` : ""].filter(Boolean).join(" · "));
  drawFigures(s);
}

/** Headline metrics: loss, throughput, participation and cost. */
function drawFigures(s) {
  const { pace, heldout } = s;
  const known = (value, words) => (value === null || value === undefined ? "" : words(value));
  const gone = s.conditions.gone ?? 0;
  text($("live"), whole(s.live));
  text($("live-note"), isOver(s) ? "" : `${whole(s.participating)} participating${gone ? `, ${whole(gone)} gone` : ""}`);
  text($("loss"), loss(heldout.at(-1)?.[1] ?? s.loss));
  text($("loss-name"), heldout.length || (s.loss === null && !s.script) ? "Held-out loss" : s.script ? "Training loss" : "Workers' loss");
  text($("loss-note"), heldout.length ? `${s.script ? "" : "nats/token, "}from ${loss(heldout[0][1])}` : s.loss === null ? "not measured yet" : s.script ? "" : "no held-out loss yet");
  const steps = s.job?.steps; // A script's examples may be images, so its job is shown in steps.
  const perMinute = pace.left_s ? (60 * (1 - s.progress) * steps) / pace.left_s : null;
  text($("speed-name"), steps ? "Steps per minute" : inUnits("Tokens merged per second", s.job));
  text($("speed-now"), known(steps ? perMinute : pace.merged_per_s, (rate) => count(Math.round(rate))) || "–");
  text($("speed-note"), s.job?.has_text ? known(pace.trained_per_s || null, (rate) => `${count(Math.round(rate))} tokens per second`) : steps ? "" : known(pace.trained_per_s, (rate) => `${count(Math.round(rate))} trained`));
  if (s.job && isOver(s) && pace.elapsed_s) drawMeanSpeed(s);
  text($("tokens"), count(s.tokens));
  $("tokens").parentNode.hidden = Boolean(steps);
  text($("merged"), whole(s.rounds["all arrived"] + s.rounds["grace expired"]));
  text($("merged-note"), [known(pace.rounds_per_min, (rate) => `${count(Math.round(rate))} per minute`),
    s.rounds.abandoned ? `${whole(s.rounds.abandoned)} abandoned` : ""].filter(Boolean).join(", "));
  text($("interval"), known(pace.sync_interval_steps, (steps) => plural(Math.round(steps), "step")) || "–");
  text($("interval-note"), known(s.settings, (set) => `measured; planned H = ${whole(set.inner_steps)}${set.adaptive ? ", automatic" : ""}`));
  if (s.job?.lockstep) {
    text($("interval"), "1 step");
    text($("interval-note"), "in lockstep: the workers sum their gradients");
  }
  text($("goodput"), s.goodput === null ? "–" : percent(s.goodput));
  text($("cost-name"), s.cost === null ? "Worker hours" : "Cost");
  text($("cost"), known(s.cost, (money) => money.toFixed(2)) || known(pace.worker_hours, hours) || "–");
  text($("cost-note"), s.cost === null ? "" : known(pace.worker_hours, (time) => `${hours(time)} worker hours`));
  text($("bytes"), bytes(s.bytes_sent));
  text($("bytes-note"), [known(pace.bytes_per_s, (rate) => `${bytes(rate)}/s`), s.memory ? `server ${percent(s.memory)} full` : ""].filter(Boolean).join(", "));
}

/** A job that is over has no recent rate. */
function drawMeanSpeed({ job, pace, tokens, trained }) {
  const mean = (total) => count(Math.round(total / pace.elapsed_s));
  text($("speed-now"), mean(job.steps ? 60 * (job.step - job.first_step) : tokens + job.tokens_since_snapshot));
  text($("speed-note"), `on average${job.has_text ? `, with ${mean(trained)} tokens per second` : ""}`);
}

const hours = (value) => value.toFixed(value < 10 ? 2 : 0);

/** Findings that do not block the run. */
function drawFindings(findings) {
  keyed($("findings"), findings, (finding) => finding.kind,
    () => make("li", {}, make("span", { class: "glyph", "aria-hidden": "true" }), make("strong", { class: "isolate" }), " ",
      make("span", { class: "isolate" })),
    (item, finding) => {
      attr(item, "data-tone", finding.tone);
      text(item.children[0], GLYPHS[finding.tone]);
      text(item.children[1], finding.says);
      text(item.children[2], finding.remedy);
    });
  $("findings").hidden = findings.length === 0;
}
