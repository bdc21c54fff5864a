// The page's views. The address names the current one, so that reloading and the back button keep it.

import { attr } from "./dom.js";

function show() {
  const current = ["synchronization", "jobs"].find((view) => location.hash === `#${view}`) ?? "training";
  document.documentElement.dataset.tab = current;
  for (const node of document.querySelectorAll("[data-view]")) node.hidden = node.dataset.view !== current;
  for (const link of document.querySelectorAll("nav a")) attr(link, "aria-current", link.hash === `#${current}` ? "page" : null);
}

window.addEventListener("hashchange", show);
show();
