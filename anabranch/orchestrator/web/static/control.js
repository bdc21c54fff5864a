// Operator controls. They need the run's token, and each button asks for confirmation.

import { $, make, text } from "./dom.js";

const SURE_MS = 5000;
const KEPT = "anabranch token";

let values = {};

async function open() {
  $("token").value = sessionStorage.getItem(KEPT) ?? "";
  text($("control-said"), "");
  $("controls").showModal();
  showInstall();
  const answer = await fetch("api/settings").catch(() => null);
  values = answer?.ok ? await answer.json() : {};
  $("setting").replaceChildren(...Object.keys(values).map((key) => {
    const option = make("option");
    text(option, key);
    return option;
  }));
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

/** The first press says what would happen, the second does it. */
function press(button) {
  const { action, sure } = button.dataset;
  if (!sure) {
    button.dataset.sure = "asked";
    button.dataset.label = button.textContent;
    text(button, `Really ${action}?`);
    button.calming = setTimeout(() => calm(button), SURE_MS);
    return;
  }
  calm(button);
  act(action);
}

function calm(button) {
  if (!button.dataset.sure) return;
  clearTimeout(button.calming); // else it would end the next question early
  delete button.dataset.sure;
  text(button, button.dataset.label);
}

async function act(action) {
  sessionStorage.setItem(KEPT, $("token").value);
  const body = JSON.stringify(action === "set" ? { key: $("setting").value, value: read($("value").value) } : { key: $("whom").value });
  const headers = { Authorization: `Bearer ${encodeURIComponent($("token").value)}` };
  const answer = await fetch(`api/control/${action}`, { method: "POST", headers, body }).catch(() => null);
  text($("control-said"), !answer ? "no connection: the command was not sent"
    : answer.ok ? `${action}: sent; the event log shows the result` : await answer.text());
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
for (const button of document.querySelectorAll("[data-action]")) button.addEventListener("click", () => press(button));
