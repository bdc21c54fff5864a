// Fragments, members and the ledger.

import { $, attr, keyed, make, text } from "./dom.js";
import { bytes, count, duration, loss, plural, term, whole } from "./format.js";
import { isFinished, known } from "./known.js";
import { drawDots } from "./rounds.js";
import { inUnits } from "./units.js";

const unit = (word = "tokens") => inUnits(word, known.status?.job);

const DEPARTED_SHOWN = 20;
const PAGE = 50; // members at a time
const SEARCH_MS = 1000; // between two answers to the same search
const PARTS = ["applied", "rejected", "discarded", "lost", "pending"];
const CONDITIONS = {
  live: "●", deferred: "◒", "waits for a merge": "◒", "out of data": "◒", joining: "◌", stuck: "▲", "step too long for H": "▲",
  "set aside": "▲", evaluating: "◒", "heartbeat overdue": "◌",
  leaving: "◔", gone: "✕", left: "○",
};

// --- fragments --------------------------------------------------------------------------------------------

export function drawFragments(s) {
  const fragments = s.fragments ?? [];
  const newest = Math.max(0, ...fragments.map((f) => f.version));
  const oldest = Math.min(newest, ...fragments.map((f) => f.version));
  const open = new Map((s.open ?? []).map((r) => [r.fragment, r.phase]));
  attr($("fragments"), "data-many", fragments.length > 48);
  text($("fragments-note"), fragments.length
    ? `${fragments.length}, ${count(s.parameters)} parameters, ${newest === oldest ? `all at version ${whole(newest)}` : `versions ${whole(oldest)}–${whole(newest)}`}`
    : "none before version 0");
  keyed($("fragments"), fragments, (_, i) => i,
    () => make("li", {}, make("span", { class: "index" }), make("span", { class: "version" }), make("span", { class: "dots", "aria-hidden": "true" })),
    (cell, fragment) => {
      const index = fragments.indexOf(fragment);
      const [name, version, dots] = cell.children;
      text(name, index);
      if (version.textContent && version.textContent !== `v${fragment.version}`) flash(cell);
      text(version, `v${fragment.version}`);
      drawDots(dots, Math.min(fragment.in_hand, 6), Math.min(fragment.in_hand, 6));
      attr(cell, "data-phase", open.get(index) ?? "idle");
      attr(cell, "data-behind", newest - fragment.version > 1);
      attr(cell, "title", `fragment ${index}: version ${fragment.version}, ${count(fragment.size)} parameters, `
        + `${plural(fragment.in_hand, "contribution")} buffered, ${open.has(index) ? `round ${open.get(index)}` : "no round open"}`);
    });
}

function flash(node) {
  node.classList.remove("flash");
  requestAnimationFrame(() => node.classList.add("flash"));
}

// --- members ----------------------------------------------------------------------------------------------

let asked = { offset: 0, at: 0, answer: null }; // what the server was asked for, beyond the first ones

/** The stream carries the members that need attention. Others are fetched on demand. */
async function ask() {
  const words = $("members-filter").value.trim();
  if (!words && !asked.offset) {
    asked.answer = null;
    return;
  }
  if (performance.now() - asked.at < SEARCH_MS) return;
  asked.at = performance.now();
  const answer = await fetch(`api/members?q=${encodeURIComponent(words)}&offset=${asked.offset}&limit=${PAGE}`).catch(() => null);
  if (answer?.ok) asked.answer = await answer.json();
}

export function drawMembers(s) {
  ask();
  const here = asked.answer?.members ?? s.members ?? [];
  const all = Object.values(s.conditions ?? {}).reduce((sum, n) => sum + n, 0);
  const total = asked.answer?.total ?? all;
  $("members-tools").hidden = all <= PAGE;
  text($("members-range"), total ? `${whole(asked.offset + 1)} to ${whole(asked.offset + here.length)} of ${whole(total)}` : "no matches");
  $("members-back").disabled = asked.offset === 0;
  $("members-on").disabled = asked.offset + here.length >= total;
  const heartbeat = s.settings?.heartbeat_s ?? 1;
  keyed($("members"), here, (m) => m.incarnation, makeMember, (row, m) => updateMember(row, m, heartbeat));
  $("members-empty").hidden = here.length > 0 || isFinished(known.status) || s.host?.machines.length > 0 || s.host?.fleet?.length > 0;
  $("members").closest(".scroll").hidden = here.length === 0;
  text($("members-note"), tally(s.conditions ?? {}));
  drawDeparted(s);
}

const tally = (conditions) => Object.keys(CONDITIONS).filter((one) => conditions[one]).map((one) => `${conditions[one]} ${term(one)}`).join(", ");

/** A collapsed list of each departed member's last incarnation. */
function drawDeparted(s) {
  const past = new Map();
  for (const one of s.departed ?? []) if (!one.back) past.set(one.name, one);
  const departed = [...past.values()].slice(-DEPARTED_SHOWN).reverse();
  $("gone").hidden = departed.length === 0;
  const conditions = {};
  for (const { condition } of departed) conditions[condition] = (conditions[condition] ?? 0) + 1;
  text($("gone-note"), `Departed: ${tally(conditions)}`);
  keyed($("departed"), departed, (one) => one.incarnation, makeDeparted, updateDeparted);
}

const makeDeparted = () => make("li", {}, make("a", { class: "name isolate" }), make("span", { class: "isolate" }), make("span", { class: "muted" }));

function updateDeparted(item, one) {
  const [who, why, tokens] = item.children;
  attr(item, "data-condition", one.condition);
  text(who, one.name);
  attr(who, "href", `member/${encodeURIComponent(one.name)}`);
  text(why, one.gone || one.condition);
  text(tokens, one.role === "worker" ? `${count(Math.round(one.applied))} of ${count(Math.round(one.processed))} ${unit()} merged` : one.role);
}

const cell = (label, options = {}) => make("td", { role: "cell", "data-label": label, ...options });

function makeMember() {
  const number = (label) => cell(label, { class: "number" });
  return make("tr", { role: "row" },
    make("th", { role: "rowheader", scope: "row" }, make("a", { class: "name isolate" }), make("span", { class: "label isolate muted" })),
    cell("Condition", { class: "condition" }), number("Steps"), number("Step time"), number("Loss"), number("Tokens"),
    number("Merge rate"), number("Staleness"), number("Last round"), number("Last seen"));
}

function updateMember(row, m, heartbeat) {
  const [who, condition, steps, step, trained, tokens, lately, behind, round, heard] = row.children;
  const worker = m.role === "worker";
  text(who.children[0], m.name);
  attr(who.children[0], "href", `member/${encodeURIComponent(m.name)}`);
  text(who.children[1], m.gone || [worker ? "" : m.role, m.label, m.device].filter(Boolean).join(" · "));
  const memory = m.memory_bytes ? `${bytes(m.memory_bytes)} of memory` : "";
  attr(who.children[1], "title", [who.children[1].textContent, memory].filter(Boolean).join(" · "));
  attr(row, "data-condition", m.condition);
  if (!condition.firstChild) condition.append(make("span", { "aria-hidden": "true", class: "glyph" }), " ", make("span"));
  text(condition.children[0], CONDITIONS[m.condition] ?? "?");
  text(condition.children[1], term(m.activity ?? m.condition));
  attr(condition, "title", m.network ?? "");
  text(steps, worker ? whole(m.steps) : "–");
  text(step, worker && m.step_s > 0 ? duration(m.step_s) : "–");
  text(trained, worker ? loss(m.loss) : `${loss(m.heldout_loss)}${m.heldout_loss == null ? "" : " held-out"}`);
  text(tokens, worker ? count(Math.round(m.processed + m.summed)) : "–");
  attr(tokens, "data-label", unit("Tokens"));
  drawLately(lately, m);
  attr(row, "data-wasted", Boolean(m.complaint));
  text(behind, m.behind ? plural(m.behind, "version") : "current");
  attr(behind, "data-zero", !m.behind);
  text(round, m.last_round ? whole(m.last_round) : "–");
  text(heard, m.seen_s < 1.5 * heartbeat ? "now" : `${duration(m.seen_s)} ago`);
}

/** Which share of its newest tokens was merged; what became of the others, and what to do about it, in the tooltip. */
function drawLately(cell, m) {
  const share = (part) => `${Math.round(100 * m.lately[part])} %`;
  text(cell, m.lately ? share("merged") : "–");
  attr(cell, "data-zero", !m.lately);
  attr(cell, "title", m.complaint ?? (m.lately
    ? `of its recent ${unit()}, ${share("merged")} were merged, ${share("rejected")} rejected, ${share("discarded")} discarded`
    : m.role === "worker" ? "unknown until its first sync period ends" : ""));
}

// --- machines that also serve -----------------------------------------------------------------------------

export function drawServing(s) {
  const serving = [...(s.members ?? []), ...(s.others_serving ?? [])].filter((m) => m.serving);
  $("serving-card").hidden = serving.length === 0;
  keyed($("serving"), serving, (m) => m.incarnation, makeServing, updateServing);
}

function makeServing() {
  return make("tr", { role: "row" },
    make("th", { role: "rowheader", scope: "row" }, make("span", { class: "name isolate" })),
    cell("Now", { class: "sentence" }),
    ...["Pressure", "Expected", "Synchronized", "Skipped", "Requests", "Late", "Late in sync"]
      .map((label) => cell(label, { class: "number" })));
}

function updateServing(row, m) {
  const [who, says, pressure, expected, synchronized, without, requests, late, meanwhile] = row.children;
  const load = m.serving;
  const share = (part, whole_) => (whole_ ? `${(100 * part / whole_).toFixed(1)} %` : "–");
  text(who.children[0], m.name);
  text(says, load.says);
  text(pressure, load.pressure == null ? "unknown" : load.pressure.toFixed(2));
  text(expected, load.expected.toFixed(2));
  text(synchronized, load.synchronizations ? `${whole(load.synchronizations)} ×` : "–");
  attr(synchronized, "title", `${duration(load.synchronizing_s / Math.max(1, load.synchronizations))} each, `
    + `${Math.round(100 * load.synchronizations * load.period_s / Math.max(load.watched_s, load.period_s))} % of its budget`);
  attr(meanwhile, "title", "share of the requests that were answered while it synchronized");
  text(without, plural(load.deferrals, "round"));
  text(requests, whole(load.requests));
  text(late, share(load.late, load.requests));
  text(meanwhile, share(load.late_meanwhile, load.requests_meanwhile));
}

// --- ledger -----------------------------------------------------------------------------------------------

export function drawLedger(s) {
  const rows = s.ledger ?? [];
  const total = s.ledger_total && { ...s.ledger_total, name: `all ${whole(s.ledger_rows)}`, total: true };
  keyed($("ledger"), total ? [...rows, total] : rows, (row) => (row.total ? "" : row.name), makeAccount, updateAccount);
  $("ledger-empty").hidden = rows.length > 0;
  $("ledger").closest(".scroll").hidden = rows.length === 0;
}

function makeAccount(row) {
  const bar = make("span", { class: "bar", "aria-hidden": "true" }, ...PARTS.map((part) => make("i", { "data-part": part })));
  return make("tr", { role: "row", ...(row.total ? { class: "total" } : {}) },
    make("th", { role: "rowheader", scope: "row" }, make("span", { class: "name isolate" }), bar),
    ...["Processed", "Applied", "Rejected", "Discarded", "Lost", "Pending"].map((label) => cell(label, { class: "number" })),
    cell("Balanced", { class: "sum" }));
}

function updateAccount(node, row) {
  const [who, processed, ...rest] = node.children;
  const sum = rest.pop();
  text(who.children[0], row.name);
  text(processed, whole(row.processed));
  PARTS.forEach((part, index) => {
    text(rest[index], whole(row[part]));
    attr(rest[index], "data-zero", row[part] < 0.5);
    who.children[1].children[index].style.flexGrow = Math.max(0, row[part]);
  });
  const wrong = (row.unexplained ?? 0) > 0.01;
  attr(node, "data-sum", wrong ? "wrong" : "right");
  text(sum, wrong ? `✕ off by ${whole(row.unexplained) === "0" ? "less than 1" : whole(row.unexplained)}` : "✓ yes");
  attr(sum, "title", wrong ? "processed differs from its parts although every outcome has been read" : "");
}

for (const [id, step] of [["members-back", -PAGE], ["members-on", PAGE], ["members-filter", 0]]) {
  $(id).addEventListener(step ? "click" : "input", () => {
    asked = { offset: step ? Math.max(0, asked.offset + step) : 0, at: 0, answer: asked.answer };
    ask();
  });
}
