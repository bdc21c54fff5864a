// Curves in SVG: the browser keeps them sharp, and the style sheet gives their colours, light and dark.

import { around, marks } from "./axes.js";
import { attr, make, text } from "./dom.js";
import { duration } from "./format.js";
import { View } from "./views.js";

const HEIGHT = 190;
const [LEFT, RIGHT, TOP, FOOT] = [56, 24, 8, HEIGHT - 24]; // the axes take what is around these
const RIM = 4; // so far beyond its axes a curve is seen: half of a dot
const DOTS = 30; // up to so many points each is a dot, too
const [ACROSS, UP] = [60, 30]; // pixels from one mark to the next, at least

/**
 * Lines over one horizontal axis, in an empty node beside a caption. `series` are [name, colour variable, "thin" or
 * nothing]; `read` writes a value as text, `across` a place on the axis. Charts with the same `view` are read together.
 */
export class Lines {
  constructor(node, series, read, across = duration, { label = "after", view = new View(), range = around } = {}) {
    Object.assign(this, { node, read, across, label, view, range, width: 0, places: [] });
    this.lines = [];
    this.curves = svg("g");
    this.grid = svg("g", { class: "grid-lines" });
    this.chosen = svg("rect", { class: "chosen", y: TOP, height: FOOT - TOP });
    this.cursor = svg("path", { class: "cursor" });
    this.inside = svg("svg", { x: LEFT - RIM, height: HEIGHT }, svg("g", { transform: `translate(${RIM - LEFT})` },
      this.chosen, this.cursor, this.curves));
    const name = node.parentNode.querySelector("figcaption").textContent;
    this.plot = make("div", { class: "plot", role: "slider", tabindex: 0, "aria-label": name },
      svg("svg", { height: HEIGHT, "aria-hidden": true }, this.grid, this.inside));
    [this.axis, this.place] = [make("span", {}, label), make("b")];
    this.whole = make("button", { type: "button" }, "show all");
    this.whole.addEventListener("click", () => view.show(null));
    node.append(this.plot, make("ul", { class: "values" }, make("li", {}, this.axis, " ", this.place), make("li", {}, this.whole)));
    this.setSeries(series);
    view.add(this);
    new ResizeObserver(([{ contentRect }]) => {
      this.width = contentRect.width;
      this.paint();
    }).observe(this.plot);
  }

  /** Rename the chart and its horizontal axis, before `draw`. */
  setNames(name, label) {
    this.label = label;
    text(this.axis, label);
    text(this.node.parentNode.querySelector("figcaption"), name);
    attr(this.plot, "aria-label", name);
  }

  /** Replace the series, before `draw`. Those that stay keep their nodes, and stay hidden if the reader has hidden them. */
  setSeries(series) {
    const before = this.lines;
    this.lines = series.map(([name, color, weight]) =>
      before.find((line) => line.name === name && line.color === color) ?? this.makeLine(name, color, weight));
    if (before.length === this.lines.length && before.every((line, at) => line === this.lines[at])) return;
    for (const line of before) line.told.remove();
    this.curves.replaceChildren(...this.lines.map((line) => line.drawn));
    this.whole.parentNode.before(...this.lines.map((line) => line.told));
  }

  /** Forget the curves, and the part of the axis that the reader has chosen. */
  clear() {
    this.draw(...this.lines.map(() => [[], []]));
    Object.assign(this.view, { at: null, part: null });
  }

  /** Its name, with its newest value, is a button that hides it. */
  makeLine(name, color, weight = "") {
    const [curve, dots, here] = [svg("path"), svg("path", { class: "points" }), svg("path", { class: "here" })];
    const drawn = svg("g", { class: `line ${weight}` }, curve, dots, here);
    const [button, value] = [make("button", { type: "button", "aria-pressed": true }, make("i"), name), make("b")];
    const line = { name, color, weight, curve, dots, here, drawn, value, told: make("li", {}, button, " ", value), points: [], hidden: false };
    for (const node of [drawn, button.firstChild]) node.style.color = `var(--${color})`;
    button.addEventListener("click", () => {
      line.hidden = !line.hidden;
      attr(button, "aria-pressed", !line.hidden);
      this.paint();
    });
    return line;
  }

  /** [places, values] for each line. Values are null where they are not known; of several at one place the last counts. */
  draw(...curves) {
    this.places = [...new Set(curves.flatMap(([places]) => places))].sort((a, b) => a - b);
    curves.forEach(([places, values], at) => {
      const points = places.map((place, index) => [place, values[index]]).filter(([, value]) => value != null);
      this.lines[at].points = [...new Map(points)].sort(([a], [b]) => a - b);
    });
    this.node.hidden = this.places.length < 2 || this.lines.every(({ points }) => !points.length);
    this.paint();
  }

  paint() {
    if (!this.width || this.node.hidden) return;
    const [least, most] = this.view.part ?? [-Infinity, Infinity];
    const inside = this.places.filter((place) => place >= least && place <= most);
    this.shown = inside.length > 1 ? inside : this.places;
    const [from, until, right] = [this.shown[0], this.shown.at(-1), Math.max(LEFT + 1, this.width - RIGHT)];
    const seen = this.lines.map(({ hidden, points }) => (hidden ? [] : cut(points, from, until)));
    const values = seen.flat().map(([, value]) => value);
    const [low, high] = values.length ? this.range(Math.min(...values), Math.max(...values)) : [0, 1];
    this.x = (place) => LEFT + (place - from) / (until - from) * (right - LEFT);
    this.y = (value) => TOP + (high - value) / (high - low) * (FOOT - TOP);
    attr(this.inside, "width", right - LEFT + 2 * RIM);
    this.grid.replaceChildren(
      ...marks(from, until, (right - LEFT) / ACROSS, this.across).flatMap(([place, words]) =>
        mark(`M${this.x(place)} ${TOP}V${FOOT}`, words, this.x(place), HEIGHT - 6, "middle")),
      ...marks(low, high, (FOOT - TOP) / UP, this.read).flatMap(([value, words]) =>
        mark(`M${LEFT} ${this.y(value)}H${right}`, words, LEFT - 6, this.y(value) + 4, "end")));
    this.lines.forEach(({ curve, dots, weight }, at) => {
      const spots = seen[at].map((point) => this.spot(point));
      attr(curve, "d", spots.length ? `M${spots.join("L")}` : "");
      attr(dots, "d", weight || spots.length > DOTS ? "" : spots.map(dot).join(""));
    });
    this.whole.hidden = !this.view.part;
    this.tell();
  }

  spot([place, value]) {
    return `${tenth(this.x(place))} ${tenth(this.y(value))}`;
  }

  /** Show the values under the pointer, or else the newest. Like the lines, they continue across gaps. */
  tell() {
    if (!this.x || this.node.hidden) return;
    const { at, from } = this.view;
    const place = at ?? this.places.at(-1);
    text(this.place, this.across(place));
    for (const { points, value, here, hidden } of this.lines) {
      const point = points.findLast(([before]) => before <= place);
      text(value, point ? this.read(point[1]) : "–");
      attr(here, "d", point && at !== null && !hidden ? dot(this.spot(point)) : "");
    }
    attr(this.cursor, "d", at === null ? "" : `M${this.x(at)} ${TOP}V${FOOT}`);
    const ends = from === null ? [0, 0] : [this.x(from), this.x(place)].sort((a, b) => a - b);
    attr(this.chosen, "x", ends[0]);
    attr(this.chosen, "width", ends[1] - ends[0]);
    if (at === null && document.activeElement === this.plot) return; // a screen reader would say all that is new
    const words = this.lines.map(({ name, value }) => `${name} ${value.textContent}`);
    attr(this.plot, "aria-valuemin", this.places[0]);
    attr(this.plot, "aria-valuemax", this.places.at(-1));
    attr(this.plot, "aria-valuenow", place);
    attr(this.plot, "aria-valuetext", `${this.label} ${this.across(place)}: ${words.join(", ")}`);
  }
}

/** The points between two places, and one more on either side, to which the line goes. */
function cut(points, from, until) {
  const first = points.findLastIndex(([place]) => place <= from);
  const last = points.findIndex(([place]) => place >= until);
  return points.slice(Math.max(0, first), last < 0 ? undefined : last + 1);
}

const tenth = (pixels) => Math.round(pixels * 10) / 10;
const dot = (spot) => `M${spot}h0`; // its round ends are all there is

function mark(line, words, x, y, anchor) {
  return [svg("path", { d: line }), svg("text", { x, y, "text-anchor": anchor }, words)];
}

function svg(tag, options = {}, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(options)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

const [WINDOW_S, BURSTS] = [30, 6]; // a window spans at least this time, and this many of the usual gaps between increases

/** A counter's growth per second, as a moving average. Slow steps deliver their tokens in bursts, so they widen the window. */
export function rates(times, counter) {
  const gains = counter.map((value, at) => Math.max(0, value - (counter[at - 1] ?? value))); // a restart resets it
  const grew = times.filter((_, at) => gains[at] > 0);
  const gaps = grew.slice(1).map((time, at) => time - grew[at]).sort((a, b) => a - b);
  const span = Math.max(WINDOW_S, BURSTS * (gaps[gaps.length >> 1] ?? 0));
  const first = Math.max(0, gains.findIndex((gain) => gain > 0)); // The time before it was no training.
  return times.map((time, at) => {
    let [sum, from] = [0, at];
    for (; from > first && time - times[from] < span; from -= 1) sum += gains[from];
    return time > times[from] ? sum / (time - times[from]) : null;
  });
}
