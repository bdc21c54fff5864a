// Client state: the last status snapshot, recent events, and the rounds and members they mention.

const FLIGHT_KEPT = 3000; // closed rounds remembered, for the slots and the timeline of a minute
const EVENTS_KEPT = 300; // of those that are rare, and as many of the others
const ROUTINE = new Set(["opened", "called", "merged", "settled", "told closed", "leased", "redone"]);

export const known = {
  status: null, // the last status snapshot
  events: [], // newest first
};
export const closings = new Map(); // round: its `merged` or `abandoned` event
export const names = new Map(); // incarnation: name

let source = ""; // which instance of the synchronizer it came from

export const isFinished = (status) => status?.job?.stage === "trained";
/** Whether nothing is wrong if the host exits now. */
export const isOver = (status) => isFinished(status) || status?.phase === "stopped" || Boolean(status?.host?.ending);
export const isRoutine = (event) => ROUTINE.has(event.kind);

/** Whether this is another instance of the synchronizer: incarnations go on, what is in flight does not. */
export function enter(from) {
  if (from === source) return false;
  source = from;
  closings.clear();
  return true;
}

export function remember(picture) {
  known.status = picture;
  for (const member of picture.departed ?? []) names.set(member.incarnation, member.name);
}

export function rename(all) {
  if (names.size > 5000) names.clear();
  for (const [incarnation, name] of Object.entries(all)) names.set(Number(incarnation), name);
}

/** Take events, in any order; those that are known already are left out. */
export function record(news) {
  const there = new Set(known.events.map((event) => event.id));
  const fresh = news.filter((event) => !there.has(event.id));
  for (const event of fresh) {
    if (event.kind === "merged" || event.kind === "abandoned") closings.set(event.round, event);
    if (event.kind === "joined") names.set(event.incarnation, event.name);
  }
  const left = { true: EVENTS_KEPT, false: EVENTS_KEPT };
  known.events = [...fresh, ...known.events].sort((a, b) => b.id - a.id).filter((event) => (left[isRoutine(event)] -= 1) >= 0);
  for (const round of closings.keys()) if (closings.size > FLIGHT_KEPT) closings.delete(round);
}
