// Updates a page whose <main> has the attribute `data-refresh`. A reload would reset the focus and the scroll position.

const main = document.querySelector("main");
const stale = document.getElementById("stale");
const announcement = document.getElementById("announcement");

// An update waits while the operator fills in a form or selects text.
function isInUse() {
  const isEdited = (field) => field.value !== field.defaultValue;
  const fields = [...main.querySelectorAll("input:not([type=hidden], [type=checkbox]), textarea")];
  return fields.some(isEdited) || main.querySelector("form:focus-within, details[open], input:checked") !== null
    || !getSelection().isCollapsed;
}

// Returns a text that is the same for an element and its counterpart in a newer version of the page.
function identify(element) {
  return element.tagName === "MAIN" ? "" : `${identify(element.parentElement)}/${element.tagName} ${element.getAttribute("href")}`;
}

function findCounterpart(element, fresh) {
  const alike = (root) => [...root.querySelectorAll(element.tagName)].filter((other) => identify(other) === identify(element));
  const candidates = alike(fresh);
  return candidates[alike(main).indexOf(element)] ?? candidates.at(-1);
}

// Replaces everything except the focused element and its ancestors, because removing those would clear the focus.
function replaceContent(fresh) {
  let kept = document.activeElement;
  const hasFocus = kept !== main && main.contains(kept);
  let counterpart = hasFocus && findCounterpart(kept, fresh);
  if (!counterpart) {
    main.replaceChildren(...fresh.childNodes);
    if (hasFocus) main.focus({ preventScroll: true });
    return;
  }
  kept.replaceChildren(...counterpart.childNodes);
  for (; kept !== main; kept = kept.parentElement, counterpart = counterpart.parentElement) {
    kept.className = counterpart.className;
    while (kept.previousSibling) kept.previousSibling.remove();
    while (kept.nextSibling) kept.nextSibling.remove();
    const siblings = [...counterpart.parentElement.childNodes];
    const index = siblings.indexOf(counterpart);
    kept.before(...siblings.slice(0, index));
    kept.after(...siblings.slice(index + 1));
  }
}

// Returns null if the server is unreachable, or if another page answers, such as the application's login.
async function load() {
  try {
    const response = await fetch(location.href, { redirect: "error", signal: AbortSignal.timeout(30000) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    return page.querySelector("main#content") && page;
  } catch {
    return null;
  }
}

function status() {
  return main.querySelector("[role=status], [role=alert]")?.textContent ?? "";
}

async function refresh() {
  if (document.hidden || isInUse()) return;
  const page = await load();
  stale.hidden = page !== null;
  if (page === null || isInUse()) return;
  const fresh = page.querySelector("main");
  const before = status();
  document.title = page.title;
  main.dataset.refresh = fresh.dataset.refresh ?? "";
  replaceContent(fresh);
  // Screen readers only announce changes within an element that stays.
  if (status() !== before) announcement.textContent = status();
}

while (main.dataset.refresh) {
  await new Promise((resolve) => setTimeout(resolve, main.dataset.refresh * 1000));
  await refresh();
}
