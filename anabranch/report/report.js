// A report on one run, or on several side by side.

import { fromZero, share } from "./axes.js";
import { Lines, rates } from "./charts.js";
import { $, make, text } from "./dom.js";
import { bytes, clock, count, duration, loss, percent, term, whole } from "./format.js";
import { View } from "./views.js";

const COLORS = ["accent", "warn", "discarded", "good", "bad"];
const { runs } = JSON.parse($("data").textContent);
const last = (values) => values.filter((value) => value != null).at(-1);
const or = (write) => (value) => (value == null ? "–" : write(value));

const FIGURES = [
  ["Run", ({ shown }) => shown.run],
  ["As of", ({ curves }) => or((time) => new Date(time * 1000).toLocaleString("en-GB"))(curves.time.at(-1))],
  ["Sync interval H (steps)", ({ shown }) => shown.settings.inner_steps],
  ["Fragments (P)", ({ shown }) => shown.settings.fragments],
  ["Quorum (K)", ({ shown }) => shown.settings.quorum],
  ["Contribution codec", ({ shown }) => shown.settings.codec],
  ["Lasted", ({ curves }) => duration(curves.time.at(-1) - curves.time[0] || 0)],
  ["Held-out loss", ({ shown }) => or(loss)(shown.heldout.at(-1)?.[1])],
  ["Workers' own loss", ({ curves }) => or(loss)(last(curves.loss))],
  ["Tokens merged", ({ shown }) => count(shown.tokens)],
  ["Tokens trained", ({ curves }) => or(count)(last(curves.trained))],
  ["Goodput", ({ shown }) => or(percent)(shown.goodput)],
  ["Rounds", ({ shown }) => Object.entries(shown.rounds).map(([how, many]) => `${whole(many)} ${how}`).join(", ")],
  ["Refusals", ({ shown }) => Object.entries(shown.refused).map(([what, many]) => `${whole(many)} ${term(what)}`).join(", ") || "nothing"],
  ["Worker-hours", ({ curves }) => or((value) => (value / 3600).toFixed(2))(last(curves.worker_s))],
  ["Sent by workers", ({ shown }) => bytes(shown.bytes_sent)],
  ["Ledger", ({ shown }) => (shown.ledger.some((row) => row.unexplained >= 0.5) ? "not balanced" : "balanced")],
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
  card.append(cell("h2", run.title), make("div", { class: "scroll" }, ledger), cell("h3", "Events, newest first"), events);
  return card;
}

text($("title"), runs.map(({ title }) => title).join(" and "));
document.title = `${$("title").textContent} – anabranch report`;
table($("figures"), ["", ...runs.map(({ title }) => title)], FIGURES.map(([name, read]) => [name, ...runs.map(read)]));
const tokens = { label: "tokens merged" };
const view = new View();
const measured = ({ shown }) => shown.heldout.length > 0; // otherwise the training loss is shown
draw("losses", (run) => (measured(run) ? [run.shown.heldout.map(([at]) => at), run.shown.heldout.map(([, value]) => value)]
  : [run.curves.tokens, run.curves.loss]), loss, count, tokens, (run) => `${run.title}, ${measured(run) ? "held out" : "workers' own"}`);
draw("speed", (run) => [after(run), rates(run.curves.time, run.curves.tokens)], count, duration, { view, range: fromZero });
draw("workers", (run) => [after(run), run.curves.participating], count, duration, { view, range: fromZero });
draw("useful", (run) => [after(run), run.curves.goodput], percent, duration, { view, range: share });
$("runs").append(...runs.map(details));
