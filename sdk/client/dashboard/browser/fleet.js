// The tree of sites, the worst first. In a small fleet each device is a square; in a large one those in trouble are.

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
const SITE_STATES = {
  no_devices: "has none of its devices",
  sleeping: "is asleep",
  not_ready: "is not ready",
  down: "is down",
  unreachable: "is behind a parent that is down",
  invited: "was invited and has never connected",
};
const INDENT_PIXELS = 16;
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
  const sites = asTree(found).slice(0, MAX_SITES);
  const left = found.length - sites.length;
  byId("find").hidden = !wanted && shown.sites.length <= MANY_SITES;
  byId("squares").hidden = !shown.devices.length || !byId("find").hidden;
  fill(
    byId("sites"),
    sites.map((site) => siteItem(site, devices.get(site.id) ?? [])),
    left ? element("li", { class: "empty" }, `and ${left} more sites`) : null,
    found.length ? null : element(
      "li",
      { class: "empty" },
      wanted ? "No site or device has that name." : "The fleet has no site yet.",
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

const isConnected = (site) => site.state === "ready" || site.state === "no_devices";

/** Sites that are away come first, then those that lost most of their devices. */
const badness = (site) => (isConnected(site) ? site.lost / (site.devices || 1) : 2);

/** Put each site below its parent, and the branch with the worst site first. Parents come before their children. */
function asTree(sites) {
  const branches = new Map();
  const top = [];
  for (const site of sites) {
    const branch = { site, children: [] };
    (branches.get(site.parent)?.children ?? top).push(branch);
    branches.set(site.site, branch);
  }
  const worst = ({ site, children }) => Math.max(badness(site), ...children.map(worst));
  const flatten = (level) =>
    level.sort((one, other) => worst(other) - worst(one)).flatMap(({ site, children }) => [site, ...flatten(children)]);
  return flatten(top);
}

function siteItem(site, devices) {
  const isHere = isConnected(site);
  const all = devices.length >= site.devices;
  const drawn = all ? devices : devices.filter((device) => kindOf(device, isHere) !== "ready");
  const heading = element(
    "div",
    { class: "site" },
    element("b", {}, site.site),
    element("span", {}, site.state === "ready" ? site.id : `${site.id} ${SITE_STATES[site.state]}`),
    element("span", {}, siteCount(site)),
  );
  const item = element(
    "li",
    { class: site.state === "ready" ? null : "away" },
    heading,
    all ? null : countsBar(site),
    isHere || all ? squares(drawn.sort(byName), isHere) : null,
  );
  item.style.marginLeft = `${INDENT_PIXELS * site.depth}px`;
  return item;
}

function siteCount(site) {
  if (site.expected) return `${number(site.answered)} of ${number(site.expected)} answered`;
  if (!isConnected(site)) return plural(site.devices, "device");
  return `${number(site.ready)} of ${number(site.devices)} ready`;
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
