// A report on one run, or on several side by side.

import { fromZero, share } from "./axes.js";
import { Lines, rates } from "./charts.js";
import { $, make, text } from "./dom.js";
import { OUTCOMES, fileRows } from "./ending.js";
import { bytes, clock, count, duration, loss, percent, term, whole } from "./format.js";
import { drawScriptCurves } from "./script_curves.js";
import { View } from "./views.js";

const COLORS = ["accent", "warn", "discarded", "good", "bad"];
const { runs: all } = JSON.parse($("data").textContent);
const runs = all.filter(({ shown }) => shown); // A launch may have ended before its host had any figures.
const last = (values) => values.filter((value) => value != null).at(-1);
const or = (write) => (value) => (value == null ? "–" : write(value));

/** A figure that means nothing in lockstep. A row without any value is left out. */
const ofRounds = ([name, read]) => [name, (run) => !run.shown.job?.lockstep && read(run)];

const FIGURES = [
  ["Run", ({ shown }) => shown.run],
  ["Job", ({ job }) => job && [job.number, job.settings.script, job.settings.model].filter(Boolean).join(", ")],
  ["Progress", ({ shown: { job } }) => job?.step != null && (job.steps ? `step ${whole(job.step)} of ${whole(job.steps)}` : `batch ${whole(job.step)}`)],
  ["Time of training", (run) => duration(run.training_s)],
  ["Speed-up", ({ job, shown }) => job?.speedup && `${job.speedup.toFixed(1)}×, ${shown.job?.is_measured ? "measured" : "estimated"}`],
  ["Training loss", (run) => or(loss)(run.loss)],
  ["Held-out loss", ({ shown }) => shown.heldout.length > 0 && loss(shown.heldout.at(-1)[1])],
  ...[...new Set(runs.flatMap(({ shown }) => Object.keys(shown.logged)))].filter((name) => name !== "loss")
    .map((name) => [name, ({ shown }) => or(loss)(shown.logged[name])]),
  ["As of", ({ curves }) => or((time) => new Date(time * 1000).toLocaleString("en-GB"))(curves.time.at(-1))],
  ["Sync interval H (steps)", ({ shown }) => (shown.job?.lockstep ? "1, in lockstep" : shown.settings.inner_steps)],
  ofRounds(["Fragments (P)", ({ shown }) => shown.settings.fragments]),
  ofRounds(["Quorum (K)", ({ shown }) => shown.settings.quorum]),
  ofRounds(["Contribution codec", ({ shown }) => shown.settings.codec]),
  ["Tokens merged", ({ shown }) => count(shown.tokens + (shown.job?.tokens_since_snapshot ?? 0))],
  ["Tokens trained", ({ shown }) => count(shown.trained)],
  ofRounds(["Goodput", ({ shown }) => or(percent)(shown.goodput)]),
  ofRounds(["Rounds", ({ shown }) => Object.entries(shown.rounds).map(([how, many]) => `${whole(many)} ${how}`).join(", ")]),
  ofRounds(["Refusals", ({ shown }) => Object.entries(shown.refused).map(([what, many]) => `${whole(many)} ${term(what)}`).join(", ") || "nothing"]),
  ["Worker-hours", ({ curves }) => or((value) => (value / 3600).toFixed(2))(last(curves.worker_s))],
  ["Sent by workers", ({ shown }) => bytes(shown.bytes_sent)],
  ofRounds(["Ledger", ({ shown }) => (shown.ledger.some((row) => row.unexplained >= 0.5) ? "not balanced" : "balanced")]),
];

const cell = (tag, value, options) => {
  const node = make(tag, options);
  text(node, value);
  return node;
};

function table(node, heads, rows) {
  node.append(make("thead", {}, make("tr", {}, ...heads.map((head) => cell("th", head)))));
  node.append(make("tbody", {}, ...rows.map(([first, ...values]) => make("tr", {}, cell("th", first, { scope: "row" }),
    ...values.map((value) => cell("td", value))))));
}

/** One line for each run; `curve` gives its places and values. */
function draw(id, curve, read, across, options = {}, named = ({ title }) => title) {
  const lines = runs.map((run, at) => [named(run), COLORS[at % COLORS.length]]);
  new Lines($(id), lines, read, across, options).draw(...runs.map(curve));
  $(id).parentNode.hidden = $(id).hidden; // nobody measured that
}

const after = ({ curves }) => curves.time.map((time) => time - curves.time[0]);

function details(run) {
  const card = make("section", { class: "card full" });
  const ledger = make("table", {});
  const columns = ["processed", "applied", "rejected", "discarded", "lost", "pending"];
  table(ledger, ["worker", ...columns], run.shown.ledger.map((row) => [row.name, ...columns.map((name) => whole(Math.round(row[name])))]));
  const events = make("ol", { class: "events" }, ...run.events.toReversed().map((event) => make("li", {},
    cell("time", clock(event.time)), cell("span", term(event.kind), { class: "kind" }), cell("span", event.reason, { class: "reason isolate" }))));
  const books = run.shown.job?.lockstep ? [] : [make("div", { class: "scroll" }, ledger)];
  card.append(cell("h2", run.title), ...books, cell("h3", "Events, newest first"), events);
  return card;
}

/** How a launch has ended, with its machines and its files. */
function ending({ title, launch: { ending: how, machines } }) {
  const { tone, glyph } = OUTCOMES[how.outcome];
  const list = (rows) => make("ul", { class: "lives" }, ...rows.map((row) => make("li", {}, ...row.map((value) => cell("span", value, { class: "isolate" })))));
  return make("section", { class: "card full ending" },
    make("p", { class: "phase", "data-tone": tone }, cell("span", glyph, { class: "glyph", "aria-hidden": "true" }),
      cell("strong", all.length > 1 ? `${title}: ${how.says}` : how.says)),
    cell("h3", "Machines"), list(machines.map((one) => [one.name, one.words, one.share == null ? "" : `${percent(one.share)} of the examples`])),
    cell("h3", "Fetched files"), list(fileRows(how)));
}

text($("title"), all.map(({ title }) => title).join(" and "));
document.title = `${$("title").textContent} – anabranch report`;
document.querySelector("main").prepend(...all.filter(({ launch }) => launch).map(ending));
for (const card of document.querySelectorAll(".of-runs")) card.hidden = runs.length === 0;
const rows = FIGURES.map(([name, read]) => [name, runs.map(read)]).filter(([, values]) => values.some(Boolean));
table($("figures"), ["", ...runs.map(({ title }) => title)], rows.map(([name, values]) => [name, ...values.map((value) => value || "–")]));
const scripts = all.filter(({ launch }) => launch).map(({ title, launch }) => ({ title, ...launch.script_curves }));
drawScriptCurves({
  shown: scripts.flatMap(({ title, shown }) => shown.map((curve) => (all.length > 1 ? { ...curve, folder: `${title}, ${curve.folder}` } : curve))),
  omitted: scripts.reduce((sum, { omitted }) => sum + omitted, 0),
});
const tokens = { label: "tokens merged" };
const view = new View();
const measured = ({ shown }) => shown.heldout.length > 0; // otherwise the training loss is shown
draw("losses", (run) => (measured(run) ? [run.shown.heldout.map(([at]) => at), run.shown.heldout.map(([, value]) => value)]
  : [run.curves.tokens, run.curves.loss]), loss, count, tokens, (run) => `${run.title}, ${measured(run) ? "held out" : "workers' own"}`);
draw("speed", (run) => [after(run), rates(run.curves.time, run.curves.tokens)], count, duration, { view, range: fromZero });
draw("workers", (run) => [after(run), run.curves.participating], count, duration, { view, range: fromZero });
draw("useful", (run) => [after(run), run.curves.goodput], percent, duration, { view, range: share });
$("runs").append(...runs.map(details));
