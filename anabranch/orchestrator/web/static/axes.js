// Tick marks and ranges of chart axes.

import { count, duration } from "./format.js";

const DAY = 86400;
const CLOCK = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 14400, 21600, 43200, DAY]; // seconds

const UNITS = [[DAY, "days"], [3600, "h"], [60, "min"], [1, "s"]]; // of time

/** Round values from `low` to `high` and how they are written, at most about `most` of them, that `read` can tell apart. */
export function marks(low, high, most, read) {
  const step = distance((high - low) / most, read);
  const first = Math.ceil(low / step - 1e-9);
  const unit = read === duration && UNITS.find(([size]) => step >= size && step % size === 0); // one for the whole axis
  const words = (value) => (unit ? `${value / unit[0]}${value ? ` ${unit[1]}` : ""}` : short(read(value)));
  return Array.from({ length: Math.floor(high / step + 1e-9) - first + 1 }, (_, at) => [(first + at) * step, words((first + at) * step)]);
}

const short = (words) => words.replace(/(\.\d*?)0+(?= |$)/, "$1").replace(/\.(?= |$)/, ""); // 20 M, not 20.0 M

/** The next round distance between two marks. */
function distance(least, read) {
  if (read === duration && least > 0.5 && least <= DAY) return CLOCK.find((step) => step >= least);
  const unit = read === duration && least > DAY ? DAY : 1;
  const power = unit * 10 ** Math.floor(Math.log10(least / unit));
  const step = power * [1, 2, 5, 10].find((times) => times * power >= least);
  return read === count ? Math.max(1, step) : step;
}

/** Pad the range, so that it never has zero height. */
export function around(low, high) {
  const air = high > low ? 0.08 * (high - low) : Math.max(Math.abs(high) * 0.1, 1e-9);
  return [low >= 0 ? Math.max(0, low - air) : low - air, high + air];
}

export const fromZero = (low, high) => [0, high > 0 ? high * 1.1 : 1];
export const share = () => [0, 1];
