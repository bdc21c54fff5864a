// The host's jobs: their list, and a comparison of the chosen ones.

import { Lines } from "./charts.js";
import { $, attr, keyed, make, text } from "./dom.js";
import { duration, loss, percent, plural } from "./format.js";
import { View } from "./views.js";

const COLORS = ["series-1", "series-2", "series-3", "series-4", "series-5", "series-6"];
const LATEST = 3; // jobs that are compared until the reader chooses
const RETRY_MS = 3000;
const GLYPHS = { training: "●", finished: "✓", stopped: "○" };

const axis = { label: "progress", view: new View() };
const charts = { curve: new Lines($("compared-own"), [], loss, percent, axis), heldout: new Lines($("compared-heldout"), [], loss, percent, axis) };
const colors = new Map(); // of the compared jobs, by number
let hasChosen = false;
let jobs = [];
let shown = ""; // the revision of `jobs`
let askAt = 0; // Infinity while a request is under way

/** Fetch the list whenever the snapshot announces a change. A restarted host counts its revisions anew. */
export async function followJobs({ host }, source) {
  $("jobs-link").hidden = !host;
  const revision = `${source} ${host?.job} ${host?.revision}`;
  if (!host || revision === shown || performance.now() < askAt) return;
  askAt = Infinity;
  const answer = await fetch("api/jobs").then((one) => (one.ok ? one.json() : null)).catch(() => null);
  askAt = answer ? 0 : performance.now() + RETRY_MS;
  if (!answer) return;
  [jobs, shown] = [answer.jobs, revision];
  const kept = (hasChosen ? jobs.filter((job) => colors.has(job.number)) : jobs.slice(-LATEST)).map((job) => job.number);
  for (const number of colors.keys()) if (!kept.includes(number)) colors.delete(number);
  kept.forEach(compare);
  draw();
}

/** A job keeps its color while it is compared. */
function compare(number) {
  const used = [...colors.values()];
  if (!colors.has(number)) colors.set(number, COLORS.find((color) => !used.includes(color)));
}

function draw() {
  text($("jobs-count"), jobs.length || "");
  text($("jobs-note"), jobs.length > 1 ? `newest first; tick up to ${COLORS.length} to compare them` : "");
  $("jobs-empty").hidden = jobs.length > 0;
  $("job-list").closest(".scroll").hidden = jobs.length === 0;
  keyed($("job-list"), [...jobs].reverse(), (job) => job.number, makeJob, updateJob);
  const compared = jobs.filter((job) => colors.has(job.number));
  for (const card of ["curves-card", "differences-card"]) $(card).classList.toggle("unused", compared.length === 0);
  drawCurves(compared);
  drawSettings(compared);
}

function makeJob({ number }) {
  const box = make("input", { type: "checkbox", "aria-label": `Compare job ${number}` });
  box.addEventListener("change", () => {
    hasChosen = true;
    if (box.checked) compare(number);
    else colors.delete(number);
    draw();
  });
  const cell = (label, kind, ...children) => make("td", { role: "cell", "data-label": label, class: kind }, ...children);
  return make("tr", { role: "row" },
    make("th", { role: "rowheader", scope: "row" }, make("label", {}, box, `Job ${number}`)),
    cell("State", "condition", make("span", { class: "glyph", "aria-hidden": "true" }), " ", make("span")),
    cell("Began", "number"), cell("Time", "number"), cell("Speed-up", "number"),
    cell("Result", "number result", make("b"), make("span", { class: "label muted isolate" })),
    cell("Description", "sentence", make("p", { class: "isolate" }), make("p", { class: "isolate" }), make("code", { class: "isolate" })));
}

function updateJob(row, job) {
  const [who, state, began, time, speedup, result, about] = row.children;
  const box = who.querySelector("input");
  box.checked = colors.has(job.number);
  box.disabled = !box.checked && colors.size === COLORS.length;
  box.style.accentColor = box.checked ? `var(--${colors.get(job.number)})` : "";
  const standing = job.interrupted ? "stopped" : job.state;
  attr(row, "data-state", standing);
  text(state.children[0], GLYPHS[standing] ?? "?");
  text(state.children[1], job.interrupted ? "interrupted" : job.state);
  text(began, job.began == null ? "–" : date(job.began));
  text(time, job.seconds == null ? "–" : elapsed(Math.round(job.seconds)));
  text(speedup, job.speedup ? `${job.speedup.toFixed(1)}×` : "–");
  text(result.children[0], loss(job.metric?.value));
  text(result.children[1], job.metric?.name ?? "");
  const workers = job.workers.length ? plural(job.workers.length, "worker") : "";
  text(about.children[0], [job.settings.script, job.settings.model, workers].filter(Boolean).join(" · "));
  attr(about.children[0], "title", job.workers.join(", "));
  text(about.children[1], [job.change, job.interruption].filter(Boolean).join("; "));
  text(about.children[2], job.export ?? "");
}

/** Finer than `duration`, because similar jobs differ by less than a minute. */
const elapsed = (seconds) => (seconds < 5400 ? `${seconds < 60 ? "" : `${Math.floor(seconds / 60)} min `}${seconds % 60} s` : duration(seconds));
const date = (seconds) => new Date(seconds * 1000).toLocaleString("en-GB", { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" });

function drawCurves(compared) {
  for (const [key, chart] of Object.entries(charts)) {
    const measured = compared.filter((job) => job[key].length > 0);
    chart.setSeries(measured.map((job) => [`job ${job.number}`, colors.get(job.number)]));
    chart.draw(...measured.map((job) => [job[key].map(([at]) => at), job[key].map(([, value]) => value)]));
    chart.node.parentNode.hidden = chart.node.hidden;
  }
  $("curves-empty").hidden = Object.values(charts).some((chart) => !chart.node.hidden);
}

/** One row for each setting, those that differ first. */
function drawSettings(compared) {
  const settings = compared.map((job) => new Map(Object.entries(job.settings)));
  const rows = [...new Set(settings.flatMap((one) => [...one.keys()]))].map((name) => {
    const values = settings.map((one) => one.get(name) ?? "–");
    return { name, values, differs: new Set(values).size > 1 };
  }).sort((a, b) => b.differs - a.differs);
  const differing = rows.filter((row) => row.differs).length;
  text($("differences-note"), compared.length > 1 ? plural(differing, "difference") : "");
  keyed($("differences-jobs"), [null, ...compared], (job) => job?.number ?? "name",
    (job) => make("th", { scope: "col" }, ...(job ? [make("i", { class: "swatch" }), `Job ${job.number}`] : ["Setting"])),
    (head, job) => job && (head.firstChild.style.color = `var(--${colors.get(job.number)})`));
  keyed($("differences"), rows, (row) => row.name, () => make("tr"), (node, { name, values, differs }) => {
    attr(node, "data-differs", differs);
    keyed(node, [name, ...values].map((value, at) => ({ value, at })), ({ at }) => at,
      ({ at }) => (at ? make("td", { class: "isolate" }) : make("th", { scope: "row", class: "isolate" })),
      (cell, { value }) => text(cell, value));
  });
}
