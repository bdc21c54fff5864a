// The connection: one stream of server-sent events, reopened when it falls silent, or polling where streams do not pass.

import { $, announce, text } from "./dom.js";
import { clock, duration } from "./format.js";
import { isOver, known } from "./known.js";

const STALE_MS = 3000; // the server writes at least twice per second
const REOPEN_MS = 10000;
const HELD_BACK_MS = 5000; // a stream that neither delivers nor fails for so long is being buffered by a proxy
const RETRY_MS = 1500;

let handlers = {};
let stream = null;
let openedAt = 0;
let answered = false; // whether the current stream has delivered a snapshot or failed
let polling = false; // the server then ends each stream after one snapshot, and the browser asks again
let heardAt = 0; // performance.now() of the last status snapshot
let lastHeard = null; // wall clock, for people

/** Pass stream events to `status`, `events`, `names` and `history`, with the id of the synchronizer instance. */
export function follow(takers) {
  handlers = takers;
  setInterval(() => {
    drawLink();
    const silentMs = performance.now() - openedAt;
    if (!polling && !answered && silentMs > HELD_BACK_MS) {
      polling = true;
      connect();
    } else if (silentMs > REOPEN_MS) connect(); // a connection that stays silent is dead
  }, 500);
  connect();
}

function connect() {
  stream?.close();
  openedAt = performance.now();
  answered = false;
  const mine = new EventSource(polling ? "api/stream?poll=1" : "api/stream");
  stream = mine;
  const read = (event) => [JSON.parse(event.data), event.lastEventId.split("-")[0]];
  mine.addEventListener("status", (event) => {
    answered = true;
    lastHeard = Date.now();
    openedAt = performance.now();
    const picture = read(event);
    heardAt = performance.now();
    handlers.status(...picture);
    drawLink();
  });
  mine.addEventListener("tape", (event) => handlers.events(...read(event)));
  mine.addEventListener("names", (event) => handlers.names(...read(event)));
  mine.addEventListener("history", (event) => handlers.history(...read(event)));
  let asksAgain = false; // the server ends streams that would take a browser's last connection to it
  mine.addEventListener("again", () => (asksAgain = true));
  mine.addEventListener("error", () => {
    answered = true;
    if (asksAgain && mine.readyState === EventSource.CONNECTING) {
      asksAgain = false;
      return;
    }
    heardAt = -Infinity;
    drawLink();
    if (mine.readyState === EventSource.CLOSED) setTimeout(() => stream === mine && connect(), RETRY_MS);
  });
}

/** Show whether the data is current, as text and for the style sheet. */
function drawLink() {
  const now = performance.now();
  const link = !known.status ? "connecting" : now - heardAt <= STALE_MS ? "live" : isOver(known.status) ? "ended" : "lost";
  document.documentElement.dataset.link = link;
  text($("link"), { connecting: stream?.readyState === EventSource.CLOSED || now - openedAt > STALE_MS ? "no answer yet, trying again" : "connecting",
    live: "live", ended: "the host has exited", lost: "no connection" }[link]);
  $("banner").hidden = link !== "lost";
  if (link !== "lost") return;
  const seconds = Math.max(1, Math.round((Date.now() - lastHeard) / 1000));
  const age = seconds < 100 ? `${seconds} s` : duration(seconds);
  text($("banner-text"), `The synchronizer does not answer. This status is ${age} old, from ${clock(lastHeard / 1000)}; trying again.`);
  document.title = `no connection · ${known.status.run} · anabranch`;
  announce(`No connection: showing old data from ${clock(lastHeard / 1000)}`);
}
