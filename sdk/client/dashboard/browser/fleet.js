// The fleet by site, the worst first. In a small fleet each device is a square; in a large one those in trouble are.

const MAX_SITES = 50;
/** Sites above which there is a field to find one. */
const MANY_SITES = 8;
const STATES = {
  ready: "ready",
  sleeping: "asleep",
  resting: "resting",
  not_ready: "not ready",
  lost: "lost",
  disconnected: "stopped",
};
/** Between the lines that tell of a device: screen readers pause at a comma. */
const LINE_END = ",\n";
const MISSED = {
  silent: "did not answer",
  declined: "declined",
  rejected: "was rejected",
  left_out: "was left out",
};

const nameOf = (id, names = shown.names) => (Object.hasOwn(names, id) ? names[id] : "");

const nameOrder = new Intl.Collator("en", { numeric: true });
const byName = (one, other) => nameOrder.compare(nameOf(one.id) || one.id, nameOf(other.id) || other.id);

function drawFleet() {
  const wanted = byId("find").value.trim().toLowerCase();
  const devices = byGateway(shown.devices);
  const found = shown.sites.filter((site) => matches(wanted, site, devices.get(site.id) ?? []));
  const sites = found.sort((one, other) => badness(other) - badness(one)).slice(0, MAX_SITES);
  const left = found.length - sites.length;
  byId("find").hidden = !wanted && shown.sites.length <= MANY_SITES;
  byId("squares").hidden = !shown.devices.length || !byId("find").hidden;
  fill(
    byId("sites"),
    sites.map((site) => siteItem(site, devices.get(site.id) ?? [])),
    left ? element("li", { class: "empty" }, `and ${left} more sites, none in a worse state`) : null,
    found.length ? null : element(
      "li",
      { class: "empty" },
      wanted ? "No site or device has that name." : "No gateway has connected yet.",
    ),
  );
  markAwaited();
}

function byGateway(devices) {
  const found = new Map();
  for (const device of devices) found.set(device.gateway, [...(found.get(device.gateway) ?? []), device]);
  return found;
}

const matches = (wanted, site, devices) =>
  !wanted ||
  [site.id, site.site, ...devices.flatMap((device) => [device.id, nameOf(device.id)])].some((name) =>
    name?.toLowerCase().includes(wanted)
  );

/** Sites that are away come first, then those that lost most of their devices. */
const badness = (site) => (site.state === "ready" ? (site.lost ?? 0) / (site.devices || 1) : 2);

function siteItem(site, devices) {
  const isHere = site.state === "ready";
  const all = devices.length >= (site.devices ?? 0);
  const drawn = all ? devices : devices.filter((device) => kindOf(device, isHere) !== "ready");
  const heading = element(
    "div",
    { class: "site" },
    element("b", {}, site.site ?? site.id),
    element("span", {}, isHere ? site.id : `${site.id} is ${STATES[site.state]}`),
    element("span", {}, siteCount(site)),
  );
  return element(
    "li",
    { class: isHere ? null : "away" },
    heading,
    all ? null : countsBar(site),
    isHere || all ? squares(drawn.sort(byName), isHere) : null,
  );
}

function siteCount(site) {
  if (site.expected) return `${number(site.answered)} of ${number(site.expected)} answered`;
  if (site.state !== "ready") return plural(site.devices ?? 0, "device");
  return `${number(site.ready ?? 0)} of ${number(site.devices ?? 0)} ready`;
}

function countsBar({ devices, ready, sleeping, lost, quarantined = 0 }) {
  const parts = { ready, sleeping, lost, quarantined, stopped: devices - ready - sleeping - lost - quarantined };
  const label = Object.entries(parts).filter(([, count]) => count > 0).map(([name, count]) =>
    `${number(count)} ${name}`
  ).join(", ");
  const bar = element("div", { class: "counts", role: "img", "aria-label": label, title: label });
  for (const [name, count] of Object.entries(parts)) {
    if (count <= 0) continue;
    const part = element("i", { class: name });
    part.style.flexGrow = count;
    bar.append(part);
  }
  return bar;
}

// --- Devices ---------------------------------------------------------------------------------------------------------

/** Squares of which Tab reaches the first, and the arrow keys the others. */
function squares(devices, isHere) {
  if (!devices.length) return null;
  const buttons = devices.map((device, index) =>
    element("button", {
      class: `device ${kindOf(device, isHere)}`,
      "data-id": device.id,
      "aria-label": deviceLines(device, isHere).filter(Boolean).join(LINE_END),
      tabindex: index ? -1 : 0,
    })
  );
  return element("div", { class: "devices" }, buttons);
}

/** Show what a square is. One listener for all squares: a large fleet has hundreds, drawn anew with each answer. */
function tellDevice({ target }) {
  if (target.matches(".device")) {
    showTip(target.getAttribute("aria-label").split(LINE_END), target.getBoundingClientRect());
  }
}

function moveAmongDevices(event) {
  const side = { ArrowRight: "nextElementSibling", ArrowLeft: "previousElementSibling" }[event.key];
  const next = side && event.target.matches(".device") && event.target[side];
  if (!next) return;
  event.preventDefault();
  event.target.tabIndex = -1;
  next.tabIndex = 0;
  next.focus();
}

/** Mark the devices that the open round waits for. */
function markAwaited() {
  const missing = shown.status?.missing ?? [];
  const awaited = new Set(missing.filter((each) => each.until).map((each) => each.member));
  for (const device of document.querySelectorAll("#sites .device")) {
    device.classList.toggle("awaited", awaited.has(device.dataset.id));
  }
}

function kindOf(device, isHere) {
  if (device.notes.includes("quarantined")) return "quarantined";
  if (!isHere) return "stopped";
  if (device.state !== "ready") return { sleeping: "sleeping", lost: "lost" }[device.state] ?? "stopped";
  return device.outcome in MISSED ? "missed" : "ready";
}

function deviceLines(device, isHere) {
  const missed = MISSED[device.outcome];
  const labels = Object.entries(device.labels).map(([name, value]) => `${name}=${value}`);
  return [
    nameOf(device.id),
    device.id,
    isHere && `${STATES[device.state]}${device.since ? ` for ${span(now() - device.since)}` : ""}`,
    ...device.notes,
    device.round &&
    `round ${device.round}: ${missed ?? "took part"}${device.reason ? ` (${device.reason})` : ""}`,
    device.heard && `last heard ${span(now() - device.heard)} ago`,
    labels.join(" "),
    device.software,
  ];
}
