// Fetches the open page every few seconds, and replaces its <main>. All pages also work without this script.
"use strict";

const EVERY = 3000;
const TIMEOUT = 15000;
const SETTING = "qstore-refresh";
const FOCUSABLE = "a, button, summary, #content";
const ACTING = "button, .button, .tick input";

const main = document.querySelector("main");
const offline = document.getElementById("offline");
const toggle = document.querySelector("#refresh input");

function replaceQuery(query) {
  history.replaceState(null, "", `${location.origin}${location.pathname}?${query}`.replace(/\?$/, ""));
}

// The result of an action and the ticked boxes are shown once, and not again after a reload.
const query = new URLSearchParams(location.search);
if (query.has("done") || query.has("ticked")) {
  for (const name of ["done", "count", "skipped", "call", "ticked"]) query.delete(name);
  replaceQuery(query);
}

let shownAt = new Date();
let isPressed = false;
let isFetching = false;

function isInUse() {
  const selection = getSelection();
  const hasSelection = !selection.isCollapsed && selection.containsNode(main, true);
  // A ticked row could be missing from the new page, or move away below the pointer.
  const hasTicks = main.querySelector(".tick :checked") !== null;
  return isPressed || hasSelection || hasTicks || document.activeElement.matches("main input, main select");
}

// Identifies a link, button or summary by its target, because its position and its text can change with each refresh.
function purpose(element) {
  if (element.matches(".tick input")) return element.value;
  return element.getAttribute("href") ?? element.form?.dataset.for ?? element.form?.getAttribute("action") ?? element.closest("[id]").id;
}

function withPurpose(wanted) {
  return [...main.querySelectorAll(FOCUSABLE)].filter((element) => purpose(element) === wanted);
}

// Returns a function that tells whether a later page has moved the button under the pointer, or put another one there.
function watchPointer() {
  const pointed = main.querySelector(`:is(${ACTING}):hover`);
  if (!pointed) return () => false;
  const wanted = purpose(pointed);
  const { x, y, width, height } = pointed.getBoundingClientRect();
  return () => {
    const found = document.elementFromPoint(x + width / 2, y + height / 2)?.closest(ACTING);
    return found ? purpose(found) !== wanted : withPurpose(wanted).length > 0;
  };
}

// Returns false, and keeps the old page, if the new one would move something under the pointer.
function show(page) {
  for (const old of main.querySelectorAll("details[id], input[id], select[id]")) {
    const fresh = page.getElementById(old.id);
    const property = old.matches("details") ? "open" : "value";
    // The address of a form says what it acts on. A value that was typed for one wait must not answer the next.
    if (fresh && fresh.form?.getAttribute("action") === old.form?.getAttribute("action")) fresh[property] = old[property];
  }
  const focused = document.activeElement;
  const wanted = main.contains(focused) && focused.matches(FOCUSABLE) ? purpose(focused) : null;
  const position = withPurpose(wanted).indexOf(focused);
  const { scrollX, scrollY } = window;
  const scrolled = document.getElementById("content")?.scrollTop ?? 0;
  const hasMoved = watchPointer();
  const replace = (nodes) => {
    main.replaceChildren(...nodes);
    document.getElementById("content")?.scrollTo(0, scrolled);
    if (wanted !== null) (withPurpose(wanted)[position] ?? main).focus({ preventScroll: true });
    scrollTo(scrollX, scrollY);
  };
  const oldNodes = [...main.childNodes];
  replace(page.querySelector("main").childNodes);
  if (hasMoved()) {
    replace(oldNodes);
    return false;
  }
  document.title = page.title;
  // The banner can be outdated now. It stays if it has what the page does not show: a link, or skipped calls.
  document.querySelector("#result:not(.lasting)")?.classList.add("outdated");
  shownAt = new Date();
  return true;
}

function warn(problem) {
  const text = `${problem} This page is from ${shownAt.toLocaleTimeString()}.`;
  if (offline.textContent !== text) offline.textContent = text; // a screen reader announces each change
  offline.hidden = false;
}

async function refresh() {
  if (!toggle.checked || document.hidden || isFetching) return;
  isFetching = true;
  try {
    // `fetch` refuses an address with a password, which `location.href` can have.
    const address = location.origin + location.pathname + location.search;
    const response = await fetch(address, { cache: "no-store", redirect: "manual", signal: AbortSignal.timeout(TIMEOUT) });
    if (!response.ok) {
      const problem = response.status ? `The server answers with error ${response.status}.` : "The server redirects: reload the page.";
      if (!main.querySelector(".dialog")) warn(problem);
      return;
    }
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    offline.hidden = true;
    const isShown = toggle.checked && !isInUse() && show(page);
    toggle.parentElement.classList.toggle("held", toggle.checked && !isShown && !isPressed);
  } catch {
    warn("The server does not answer.");
  } finally {
    isFetching = false;
  }
}

toggle.checked = localStorage.getItem(SETTING) !== "off";
toggle.parentElement.hidden = false;
toggle.addEventListener("change", () => {
  localStorage.setItem(SETTING, toggle.checked ? "on" : "off");
  toggle.parentElement.classList.remove("held");
  refresh();
});

// With the ticked boxes in the address, the browser's Back button returns to them.
addEventListener("submit", ({ target }) => {
  if (target.id !== "ticked") return;
  replaceQuery(new URLSearchParams([...query, ["ticked", new FormData(target).getAll("ticked").join(",")]]));
});

// A click is lost if its element is replaced between the press and the release.
addEventListener("pointerdown", (event) => (isPressed = event.button === 0));
for (const name of ["pointerup", "pointercancel", "blur"]) addEventListener(name, () => (isPressed = false));
document.addEventListener("visibilitychange", refresh);
setInterval(refresh, EVERY);
