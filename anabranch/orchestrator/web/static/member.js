// The page of one member: its curves, its incarnations, and what happened to it.

import { fromZero, share } from "./axes.js";
import { Lines, rates } from "./charts.js";
import { $, attr, keyed, make, text } from "./dom.js";
import { count, duration, loss, percent, plural, term, whole } from "./format.js";
import { makeEvent } from "./event_log.js";
import { drawUnits } from "./units.js";
import { View } from "./views.js";

const EVERY_MS = 2000;
const name = decodeURIComponent(location.pathname.split("/").at(-1));
const view = new View();
const charts = {
  speed: new Lines($("speed"), [["trained", "accent"]], count, duration, { view, range: fromZero }),
  share: new Lines($("share"), [["merged", "good"]], percent, duration, { view, range: share }),
  losses: new Lines($("losses"), [["loss", "accent"]], loss, duration, { view }),
  steps: new Lines($("steps"), [["step", "accent"]], duration, duration, { view, range: fromZero }),
  pressure: new Lines($("pressure"), [["pressure", "warn"]], percent, duration, { view, range: share }),
};

text($("name"), name);

async function look() {
  try {
    const [one, events] = await Promise.all([
      fetch(`../api/members/${encodeURIComponent(name)}`),
      fetch(`../api/events?rare=1&limit=50&name=${encodeURIComponent(name)}`),
    ]);
    if (one.ok) draw(await one.json());
    else text($("condition"), one.status === 404 ? "no current or recent member has this name" : "no answer");
    if (events.ok) drawEvents((await events.json()).events);
  } catch {
    text($("condition"), "no connection, trying again");
  }
  setTimeout(look, EVERY_MS);
}

function draw({ run, job, here, departed, history }) {
  drawUnits(job);
  document.title = `${name} · ${run} · anabranch`;
  text($("run"), run);
  const now = here.at(-1) ?? departed[0];
  if (now) {
    text($("condition"), term(now.condition));
    const labels = here.length ? [now.label, now.device, plural(now.steps, "step"), now.network] : [];
    text($("why"), now.gone || now.complaint || labels.filter(Boolean).join(" · "));
    const fine = now.condition === "live" && !now.complaint;
    attr($("phase-line"), "data-tone", fine ? "good" : now.condition === "left" ? "quiet" : "warn");
  }
  if (history?.time.length) drawCurves(history);
  keyed($("lives"), [...here.toReversed(), ...departed], (life) => life.incarnation, makeLife, updateLife);
}

function drawCurves({ time, trained, merged, loss: losses, step_s: steps, pressure, logged }) {
  const after = time.map((at) => at - time[0]);
  charts.speed.draw([after, rates(time, trained).map((rate, at) => (steps[at] === null ? 0 : rate))]);
  charts.share.draw([after, merged.map((tokens, at) => (trained[at] ? Math.min(1, tokens / trained[at]) : null))]);
  charts.losses.draw([after, losses]);
  charts.steps.draw([after, steps]);
  $("pressure-card").hidden = pressure.every((value) => value === null);
  charts.pressure.draw([after, pressure]);
  drawLogged(after, logged);
}

const own = {};

/** One chart for each metric that the member's training loop logs. */
function drawLogged(after, logged) {
  for (const name of new Set(logged.flatMap((figures) => Object.keys(figures)))) {
    if (!own[name]) {
      const node = make("div");
      const caption = make("figcaption", { class: "isolate" });
      text(caption, name);
      $("curves").append(make("figure", {}, caption, node));
      own[name] = new Lines(node, [["now", "accent"]], loss, duration, { view });
    }
    own[name].draw([after, logged.map((figures) => figures[name] ?? null)]);
  }
}

const PARTS = ["processed", "applied", "rejected", "discarded", "lost"];

function makeLife() {
  const cell = (label) => make("td", { role: "cell", "data-label": label, class: "number" });
  return make("tr", { role: "row" }, make("th", { role: "rowheader", scope: "row" }), make("td", { role: "cell", "data-label": "Condition" }),
    ...PARTS.map((part) => cell(part[0].toUpperCase() + part.slice(1))));
}

function updateLife(row, life) {
  text(row.children[0], `#${life.incarnation}`);
  text(row.children[1], term(life.condition));
  PARTS.forEach((part, at) => text(row.children[at + 2], whole(life[part] ?? 0)));
}

function drawEvents(events) {
  keyed($("events"), events, (event) => event.id, makeEvent, () => {});
  $("events-empty").hidden = events.length > 0;
}

look();
