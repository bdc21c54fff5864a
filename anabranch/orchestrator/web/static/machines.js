// Machines on which `anabranch launch` runs a program that is not training at the moment.

import { $, attr, keyed, make, text } from "./dom.js";
import { duration } from "./format.js";

const STATES = { loading: "loading its script", waiting: "waiting for its turn", between: "between stages, or finishing" };

export function drawMachines({ host }) {
  const machines = (host?.machines ?? []).filter((one) => one.state !== "training");
  $("machines-card").hidden = machines.length === 0;
  keyed($("machines"), machines, (_, index) => index,
    () => make("li", {}, make("strong", { class: "isolate" }), make("span", { class: "muted isolate" }), make("span", { class: "isolate" }),
      make("span", { class: "muted" })),
    (item, one) => {
      const [machine, worker, state, time] = item.children;
      attr(item, "data-state", one.state);
      text(machine, one.machine);
      text(worker, [one.name, one.label].filter(Boolean).join(" · "));
      text(state, [STATES[one.state] ?? one.state, one.detail].filter(Boolean).join(": "));
      text(time, `for ${duration(Math.max(1, one.seconds))}`);
    });
}
