// The curves that a launched script writes for TensorBoard: one chart for each tag, with a line for each folder.

import { Lines } from "./charts.js";
import { $, keyed, make, text } from "./dom.js";
import { count, plural } from "./format.js";

const COLORS = 6;
const charts = new WeakMap();

function number(value) {
  const rounded = Number(value.toPrecision(4));
  return rounded === 0 || (Math.abs(rounded) >= 1e-3 && Math.abs(rounded) < 1e5) ? String(rounded) : rounded.toExponential();
}

function makeChart(tag) {
  const figure = make("figure", {}, make("figcaption", { class: "isolate" }, tag), make("div"));
  charts.set(figure, new Lines(figure.lastChild, [], number, count, { label: "step" }));
  return figure;
}

export function drawScriptCurves({ shown, omitted }) {
  $("script-curves-card").classList.toggle("unused", shown.length === 0);
  text($("script-curves-note"), `from its TensorBoard files${omitted ? `, which have ${plural(omitted, "more curve")}` : ""}`);
  keyed($("script-curves"), [...new Set(shown.map(({ tag }) => tag))], (tag) => tag, makeChart, (figure, tag) => {
    const curves = shown.filter((curve) => curve.tag === tag);
    const chart = charts.get(figure);
    chart.setSeries(curves.map(({ folder }, at) => [folder, `series-${(at % COLORS) + 1}`]));
    chart.draw(...curves.map(({ points }) => [points.map(([step]) => step), points.map(([, value]) => value)]));
  });
}
