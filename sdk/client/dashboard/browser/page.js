// The page itself: gets what changed once a second, and draws the parts that show it. A saved copy draws them once.

const saved = JSON.parse(byId("data").textContent);
const shown = saved ?? {};
const token = location.hash.slice(1);
const EVERY = 1000;

/** Each part of the page with the names of what it shows. */
const PARTS = [
  [drawNow, "headline", "status", "read_only"],
  [drawTrouble, "trouble"],
  [drawTasks, "tasks"],
  [drawFigures, "versions", "releases", "rounds", "sites", "devices_total", "parameters", "privacy", "settings"],
  [drawRounds, "rounds"],
  [drawClasses, "metrics"],
  [drawFleet, "sites", "devices", "names"],
  [drawDeviceFilters, "sites", "devices", "software"],
  [markAwaited, "status"],
  [drawReleases, "releases"],
  [drawVersions, "versions", "releases", "settings"],
];
let lastAnswer = 0;
let clockOffset = 0;

/** The present time by the clock of the program that serves the page; of a copy, when it was saved. */
const now = () => saved?.saved ?? Date.now() + clockOffset;

/** Ask the program that serves the page. Throws an error with its words where it rejects, or is gone. */
async function request(path, options = {}) {
  const address = new URL(path, location.origin);
  address.searchParams.set("task", new URLSearchParams(location.search).get("task") ?? "");
  const answer = await fetch(address, { ...options, headers: { "X-Token": token } }).catch(() => {
    throw new Error("`fleetfed dashboard` has stopped: start it again, and open the address that it prints");
  });
  if (!answer.ok) throw new Error((await answer.json()).error);
  return answer;
}

async function follow() {
  for (;;) {
    try {
      await update();
    } catch (error) {
      showFailure(error.message);
    }
    await new Promise((resolve) => setTimeout(resolve, EVERY));
  }
}

async function update() {
  const answer = await request(`/view?after=${lastAnswer}`);
  const { number, now: theirs, parts } = await answer.json();
  lastAnswer = number;
  clockOffset = theirs - Date.now();
  Object.assign(shown, parts);
  draw(parts);
}

function draw(changed) {
  for (const [drawPart, ...names] of PARTS) if (names.some((name) => name in changed)) drawPart();
  byId("fleet-name").textContent = shown.tasks?.length ? `${shown.fleet} · ${shown.task}` : shown.fleet;
  document.title = `${shown.headline.title} · ${shown.fleet} · FleetFed`;
  if (!saved) {
    showConnection(shown.problem ? "old: nobody answers" : `live · ${shown.read_only ? "read-only" : shown.operator}`, !shown.problem);
  }
}

/** Say why there is nothing new. */
function showFailure(why) {
  showConnection("not live", false);
  // The next answer brings everything, also what this replaces.
  lastAnswer = 0;
  if (shown.trouble?.[0]?.why === `${capital(why)}.`) return;
  if (!shown.headline) byId("title").textContent = "No fleet to show";
  const what = shown.headline ? "This view is out of date." : "Nothing can be shown.";
  shown.trouble = [{ what, why: `${capital(why)}.`, severe: true }];
  drawTrouble();
}

function showConnection(text, isLive) {
  const pill = byId("connection");
  if (pill.textContent !== text) pill.textContent = text;
  pill.classList.toggle("live", isLive);
}

async function saveCopy() {
  const answer = await request("/copy").catch((error) => say(error.message));
  if (!answer) return;
  const link = element("a", {
    href: URL.createObjectURL(await answer.blob()),
    download: `${shown.fleet}-round-${shown.status?.round ?? 0}.html`,
  });
  link.click();
  URL.revokeObjectURL(link.href);
}

byId("find").addEventListener("input", drawFleet);
for (const event of ["pointerover", "focusin"]) byId("sites").addEventListener(event, tellDevice);
for (const event of ["pointerout", "focusout"]) byId("sites").addEventListener(event, hideTip);
byId("sites").addEventListener("keydown", moveAmongDevices);
byId("save").addEventListener("click", saveCopy);
addEventListener("resize", () => shown.rounds && drawRounds());
if (saved) {
  byId("save").remove();
  showConnection(`saved ${dates.format(saved.saved)}`, false);
  draw(saved);
  byId("filters").hidden = true;
  drawDevices({ devices: saved.devices, matched: saved.devices_total });
} else {
  setInterval(updateAges, 10000);
  follow();
  followDevices();
}
