// Operator controls. They need the run's token, and each button asks for confirmation.

import { $, attr, make, text } from "./dom.js";

const SURE_MS = 5000;
const KEPT = "anabranch token";

let values = {};

async function open() {
  $("token").value = sessionStorage.getItem(KEPT) ?? "";
  text($("control-said"), "");
  $("controls").showModal();
  showInstall();
  await showSettings();
}

async function showSettings() {
  const chosen = $("setting").value;
  const answer = await fetch("api/settings").catch(() => null);
  values = answer?.ok ? await answer.json() : {};
  $("setting").replaceChildren(...Object.keys(values).map((key) => {
    const option = make("option");
    text(option, key);
    return option;
  }));
  if (chosen in values) $("setting").value = chosen;
  showValue();
}

async function showInstall() {
  const answer = await fetch("api/install").catch(() => null);
  const { command } = answer?.ok ? await answer.json() : {};
  text($("install"), command ?? "The install command is not available.");
}

function showValue() {
  $("value").value = JSON.stringify(values[$("setting").value] ?? null);
}

/** The first press says what would happen, the second does it. A double click is one press. */
function press(button, clicks) {
  if (clicks > 1) return;
  const { action, sure } = button.dataset;
  if (!sure) {
    button.dataset.sure = "asked";
    button.dataset.label = button.textContent;
    text(button, `Really ${action}?`);
    button.calming = setTimeout(() => calm(button), SURE_MS);
    return;
  }
  calm(button);
  act(button);
}

function calm(button) {
  if (!button.dataset.sure) return;
  clearTimeout(button.calming); // else it would end the next question early
  delete button.dataset.sure;
  text(button, button.dataset.label);
}

/** Show an action's outcome beside its button. */
function say(button, words, tone) {
  const said = $("control-said");
  button.closest("fieldset").append(said);
  text(said, words);
  attr(said, "data-tone", tone);
  said.scrollIntoView({ block: "nearest" });
}

async function act(button) {
  const { action } = button.dataset;
  const token = $("token").value.trim();
  sessionStorage.setItem(KEPT, token);
  say(button, "waiting for the run's answer", null);
  const body = JSON.stringify(action === "set" ? { key: $("setting").value, value: read($("value").value) } : { key: $("whom").value.trim() });
  const headers = { Authorization: `Bearer ${encodeURIComponent(token)}` };
  const answer = await fetch(`api/control/${action}`, { method: "POST", headers, body }).catch(() => null);
  if (!answer) say(button, "no connection: the command may not have arrived", "bad");
  else if (answer.status === 401) say(button, token ? "the token is wrong" : "paste the run's token below", "bad");
  else if (!answer.ok) say(button, await answer.text(), "bad");
  else {
    const { result } = await answer.json();
    say(button, result ?? `${action}: sent, and not yet done. The event log will show the result`, result ? "good" : null);
    if (action === "set") await showSettings();
  }
}

/** A number, null or a list as JSON has them; anything else is text. */
function read(typed) {
  try {
    return JSON.parse(typed);
  } catch {
    return typed;
  }
}

$("control").addEventListener("click", open);
$("controls-close").addEventListener("click", () => $("controls").close());
$("setting").addEventListener("change", showValue);
for (const button of document.querySelectorAll("[data-action]")) button.addEventListener("click", (event) => press(button, event.detail));
