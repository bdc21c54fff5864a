// Every machine of `launch --on`, and others on which `anabranch launch` runs a program that is not training at the moment.

import { $, attr, fill, keyed, make, text } from "./dom.js";
import { fileRows } from "./ending.js";
import { duration, percent } from "./format.js";

const STATES = { loading: "loading its script", waiting: "waiting for its turn", between: "between stages, or finishing" };
const PREPARING = ["checking", "installing", "sending", "waiting", "starting"];

/** Whether a launcher is about to start a worker, so that the user need not. */
export const isPreparing = ({ host }) => (host?.fleet ?? []).some((one) => PREPARING.includes(one.state));

function drawFetchedFiles(ending) {
  $("fetched-card").hidden = !ending;
  keyed($("fetched"), ending ? fileRows(ending) : [], (_, index) => index,
    () => make("li", {}, make("span", { class: "isolate" }), make("span", { class: "muted" })), fill);
}

export function drawMachines({ host }) {
  drawFetchedFiles(host?.ending);
  const fleet = host?.fleet ?? [];
  // A worker's name begins with its machine's. Only the host knows why a script waits.
  const isListed = (one) => one.state !== "waiting" && fleet.some(({ name }) => one.name === name || one.name.startsWith(`${name}.`));
  const programs = (host?.machines ?? []).filter((one) => one.state !== "training" && !isListed(one) && !host.ending);
  const machines = [
    ...fleet.map((one) => ({ ...one, machine: one.name, name: "" })),
    ...programs.map((one) => ({ ...one, words: [STATES[one.state] ?? one.state, one.detail].filter(Boolean).join(": ") })),
  ];
  const training = fleet.filter((one) => one.state === "training");
  document.documentElement.classList.toggle("of-launch", Boolean(host?.launch) && fleet.length > 0);
  $("machines-card").hidden = machines.length === 0;
  text($("machines-note"), host?.ending ? "" : fleet.length ? `${training.length} of ${fleet.length} training` : "that are not training now");
  keyed($("machines"), machines, (_, index) => index,
    () => make("li", {}, make("strong", { class: "isolate" }), make("span", { class: "muted isolate" }), make("span", { class: "isolate" }),
      make("span", { class: "muted" }, make("span"), make("progress", { "aria-hidden": "true" }))),
    (item, one) => {
      const [machine, worker, state, end] = item.children;
      const [figures, bar] = end.children;
      attr(item, "data-state", one.state);
      text(machine, one.machine);
      text(worker, [one.name, one.label].filter(Boolean).join(" · "));
      text(state, one.words);
      bar.hidden = one.share == null;
      bar.value = one.share ?? 0;
      const stay = host.ending || (one.state === "training" && !bar.hidden) ? "" : `for ${duration(Math.max(1, one.seconds))}`;
      text(figures, [stay, bar.hidden ? "" : `${percent(one.share)} of the examples`].filter(Boolean).join(", "));
    });
}
