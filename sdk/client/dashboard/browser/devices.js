// The list of devices. The coordinator searches and filters, so the page never holds more than one page of them.

/** Milliseconds without a keystroke until a search is sent. */
const TYPING_PAUSE = 200;
const MIN_REFRESH = 3000;
/** Milliseconds between two refreshes for each device, since the coordinator looks through all of them. */
const REFRESH_PER_DEVICE = 0.4;
const DEVICE_COLUMNS = ["Device", "Site", "State", "Last heard", "Release received", "Software", "Notes"];

/** The cursor of each page up to the current one. */
let devicePages = [""];
let nextDevicePage = "";
let deviceRequests = 0;
let deviceTimer = 0;
let drawnDevices = "";

function drawDeviceFilters() {
  const software = Object.entries(shown.software).map(([name, count]) => [name, `${name} (${number(count)})`]);
  const sites = new Set([...shown.sites, ...shown.devices].map((each) => each.site).filter(Boolean));
  byId("software").textContent = software.map(([, label]) => label).join(" · ");
  setChoices("site", "All sites", [...sites].sort().map((site) => [site, site]));
  setChoices("state", "All states", Object.entries(STATES));
  setChoices("software", "All software", software);
}

/** Replace a filter's choices, unless they are the same: somebody may be choosing. The chosen one always stays. */
function setChoices(name, all, choices) {
  const select = byId("filters").elements[name];
  const key = JSON.stringify(choices);
  if (select.dataset.key === key) return;
  select.dataset.key = key;
  const chosen = select.value;
  const labels = new Map([["", all], ...choices]);
  if (!labels.has(chosen)) labels.set(chosen, chosen);
  select.replaceChildren(...[...labels].map(([value, label]) => element("option", { value }, label)));
  select.value = chosen;
}

/** Request the current page after a delay, and drop the answers to all earlier requests. */
function loadDevicesIn(delay) {
  clearTimeout(deviceTimer);
  deviceRequests += 1;
  deviceTimer = setTimeout(loadDevices, delay, deviceRequests);
}

async function loadDevices(requestNumber) {
  const query = new URLSearchParams(new FormData(byId("filters")));
  query.set("search", query.get("search").trim());
  query.set("after", devicePages.at(-1));
  try {
    const found = document.hidden ? null : await (await request(`/devices?${query}`)).json();
    if (requestNumber !== deviceRequests) return;
    if (found) drawDevices(found);
  } catch (error) {
    if (requestNumber !== deviceRequests) return;
    fill(byId("matched"), withCommands(`${capital(error.message)}.`));
  }
  loadDevicesIn(Math.max(MIN_REFRESH, REFRESH_PER_DEVICE * (shown.devices_total ?? 0)));
}

function drawDevices({ devices, matched, names = {}, next = "", warning = "", truncated = false }) {
  nextDevicePage = next;
  byId("next-devices").hidden = !next;
  byId("previous-devices").hidden = devicePages.length === 1;
  const summary = [
    matched ? `Showing ${number(devices.length)} of ${plural(matched, "device")}.` : "No device matches.",
    truncated && "A gateway has more devices than it can list.",
    warning,
  ];
  byId("matched").textContent = summary.filter(Boolean).join(" ");
  const rows = devices.map((device) => deviceRow(device, nameOf(device.id, names)));
  // Drawing the same rows again would end a selection of their text.
  const key = JSON.stringify(rows.map((row) => [...row.querySelectorAll("th, td:not(.heard)")].map(textOf)));
  if (key === drawnDevices) {
    const cells = byId("device-list").querySelectorAll(".heard");
    cells.forEach((cell, index) => cell.replaceWith(heardCell(devices[index])));
    return;
  }
  drawnDevices = key;
  const heads = DEVICE_COLUMNS.map((name) => element("th", { scope: "col" }, name));
  fill(
    byId("device-list").querySelector("table"),
    element("thead", {}, element("tr", {}, heads)),
    element("tbody", {}, rows),
  );
}

const textOf = (cell) => cell.textContent;

function heardCell(device) {
  const at = Math.max(device.heard ?? 0, device.state === "lost" ? 0 : device.since ?? 0);
  return element("td", { class: "heard" }, at ? `${span(now() - at)} ago` : "–");
}

function deviceRow(device, name) {
  const notes = [...device.notes];
  if (device.outcome in MISSED) notes.push(`round ${device.round}: ${MISSED[device.outcome]}`);
  const cell = (text) => element("td", {}, text);
  return element(
    "tr",
    {},
    element("th", { scope: "row" }, name && `${name} `, element("code", {}, device.id)),
    [device.site, STATES[device.state]].map(cell),
    heardCell(device),
    [device.release || "–", device.software || "–", notes.join(", ")].map(cell),
  );
}

function turnDevicePage(pages, delay = 0) {
  devicePages = pages;
  nextDevicePage = "";
  byId("device-list").querySelector(".scroll").scrollTop = 0;
  loadDevicesIn(delay);
}

function listDevicesBehind() {
  const filters = byId("filters");
  filters.reset();
  filters.elements.behind.checked = true;
  filters.elements.behind.focus();
  byId("device-list").scrollIntoView();
  turnDevicePage([""]);
}

function followDevices() {
  byId("filters").addEventListener("submit", (event) => event.preventDefault());
  byId("filters").addEventListener("input", () => turnDevicePage([""], TYPING_PAUSE));
  byId("next-devices").addEventListener("click", () => {
    if (nextDevicePage) turnDevicePage([...devicePages, nextDevicePage]);
  });
  byId("previous-devices").addEventListener("click", () => {
    if (devicePages.length > 1) turnDevicePage(devicePages.slice(0, -1));
  });
  loadDevicesIn(0);
}
