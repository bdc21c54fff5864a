// The event log, which can be filtered and frozen.

import { $, attr, keyed, make, text } from "./dom.js";
import { clock, term } from "./format.js";
import { isRoutine, known, record } from "./known.js";

const SEVERITY = {
  merged: "good", joined: "good", born: "good", back: "good",
  rejected: "warn", abandoned: "warn", refused: "warn", "turned away": "warn", declined: "warn", resend: "warn",
  "server full": "warn", "server has room": "good", trouble: "warn",
  gone: "bad", "ledger mismatch": "bad", timeline: "bad", orphaned: "bad",
};
const GLYPHS = { good: "✓", warn: "!", bad: "✕", quiet: "·" };

const chosen = new Map(); // kind: whether it is shown; routine kinds are hidden by default
let held = false; // the list stands still for a reader
let shownEvents = [];
let older = ""; // where events begin that were not asked for yet
let restarts = 0; // so that a late answer about the previous job is dropped

const isShown = (event) => chosen.get(event.kind) ?? !isRoutine(event);

export function drawEvents() {
  const { events } = known;
  if (!held) shownEvents = [...events];
  drawKinds(shownEvents);
  const words = wanted($("filter").value);
  const found = shownEvents.filter((event) => isShown(event) && words.every((word) => searchable(event).includes(word)));
  keyed($("events"), found, (event) => event.id, makeEvent, () => {});
  const waiting = held && events.length ? events.findIndex((event) => event.id === shownEvents[0]?.id) : 0;
  const news = waiting < 0 ? events.length : waiting;
  text($("events-note"), (words.length ? `${found.length} of ${shownEvents.length} ` : "") + (held ? `held, ${news} newer` : ""));
  $("events-empty").hidden = found.length > 0;
  text($("events-empty"), shownEvents.length ? "No event matches the filter." : "Nothing has happened yet.");
}

function hold(holds) {
  held = holds;
  attr($("hold"), "aria-pressed", held);
  text($("hold"), held ? "Follow" : "Hold");
  drawEvents();
}

/** A button for each kind that there is, with how many. */
function drawKinds(events) {
  const counts = new Map();
  for (const event of events) counts.set(event.kind, (counts.get(event.kind) ?? 0) + 1);
  const kinds = [...counts].sort(([a], [b]) => (a < b ? -1 : 1));
  keyed($("kinds"), kinds, ([kind]) => kind, ([kind]) => {
    const button = make("button", { type: "button" });
    button.addEventListener("click", () => {
      chosen.set(kind, !isShown({ kind }));
      drawEvents();
    });
    return make("li", {}, button);
  }, (item, [kind, many]) => {
    text(item.firstChild, `${term(kind)} ${many}`);
    attr(item.firstChild, "aria-pressed", isShown({ kind }));
  });
}

/** Begin again with the host's next job, whose event ids start anew. */
export function restartEvents() {
  [known.events, shownEvents, older] = [[], [], ""];
  restarts += 1;
  hold(false);
  readOlder();
}

/** Events from before the page was there: those that are rare first. */
export async function readOlder() {
  const [button, asked] = [$("older"), restarts];
  button.disabled = true;
  let more = true; // a failed request can be retried
  try {
    const answer = await fetch(`api/events?rare=1&limit=100${older && `&before=${older}`}`);
    if (answer.ok) {
      const found = await answer.json();
      if (asked !== restarts) return;
      older = found.older;
      record(found.events);
      drawEvents();
      more = Boolean(older);
    }
  } catch { /* the banner already reports the lost connection */ }
  button.hidden = !more;
  button.disabled = false;
}

/** All of these must be found; "round 1" is not "round 12". */
function wanted(typed) {
  const words = typed.toLowerCase().match(/(?:round|fragment)\s+\d+|\S+/g) ?? [];
  return words.map((word) => word.replace(/\s+(\d+)$/, " $1 "));
}

function searchable(event) {
  return (event.words ??= `${event.kind} ${term(event.kind)} ${about(event)} ${event.name ?? ""} ${event.reason} `.toLowerCase());
}

function about(event) {
  const parts = [];
  if (event.round) parts.push(`round ${event.round}`);
  if (event.fragment !== undefined) parts.push(`fragment ${event.fragment}${event.kind === "merged" ? ` → v${event.version}` : ""}`);
  if (event.name && !event.reason.includes(event.name)) parts.push(event.name);
  return parts.join(" · ");
}

function severity(event) {
  if (event.kind === "gone" && event.left) return "quiet";
  return SEVERITY[event.kind] ?? "quiet";
}

export function makeEvent(event) {
  const level = severity(event);
  const kind = make("span", { class: "kind" }, make("span", { class: "glyph", "aria-hidden": "true" }), " ", make("span"));
  text(kind.children[0], GLYPHS[level]);
  text(kind.children[1], term(event.kind));
  const node = make("li", { "data-level": level }, make("time"), kind, make("span", { class: "about muted isolate" }),
    make("span", { class: "reason isolate" }));
  text(node.children[0], event.time ? clock(event.time) : "");
  text(node.children[2], about(event));
  text(node.children[3], event.reason);
  return node;
}

$("filter")?.addEventListener("input", drawEvents);
$("older")?.addEventListener("click", readOlder);
$("hold")?.addEventListener("click", () => hold(!held));
