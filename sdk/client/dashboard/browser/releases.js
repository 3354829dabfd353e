// The releases: which version applications use, and the buttons of `fleetfed release`.

const releaseIn = (state) => shown.releases.releases?.find((release) => release.state === state);

function drawReleases() {
  const { releases, held, every, rejected, rollback_hold: rollbackHold } = shown.releases;
  const waits = Object.values(shown.releases.waits ?? {}).map((wait) => `${wait[0].toUpperCase()}${wait.slice(1)}.`);
  const [current, canary] = ["active", "canary"].map(releaseIn);
  const older = releases?.filter(({ state, version }) => state === "replaced" && version < current?.version);
  const before = older?.sort((a, b) => b.version - a.version)[0];
  const section = byId("releases");
  section.hidden = !releases;
  if (section.hidden) return;
  section.querySelector("p").textContent = [
    current ? `Version ${current.version} is released${heldBack(current)}.` : "No version is released yet.",
    current && gateResult(current),
    canary && `Version ${canary.version} is a canary on ${plural(canary.devices, "device")}${heldBack(canary)}.`,
    canary && gateResult(canary),
    rejected?.length && `Version ${rejected[0].version} was rejected, because ${rejected[0].reason}.`,
    rollbackHold && "Automatic releases are held after a rollback.",
    held ? "Automatic releases are on hold." : !rollbackHold && !waits.length && releaseSchedule(every),
    ...waits,
  ].filter(Boolean).join(" ");
  fill(byId("rollouts"), [current, canary].filter((release) => release?.rollout).map(rolloutItem));
  const previous = canary ? current : before;
  const buttons = [
    canary && commandButton({
      label: `Release ${canary.version} to all`,
      line: "fleetfed release promote",
      command: "release.promote",
      done: `All devices get version ${canary.version}.`,
      sure: "Release to all devices?",
    }),
    previous && commandButton({
      label: "Roll back the release",
      line: "fleetfed release rollback",
      command: "release.rollback",
      done: `Devices get version ${previous.version} again, and automatic releases are held.`,
      sure: `Roll back to release ${previous.version}?`,
    }),
    commandButton({
      label: held ? "End the hold" : "Hold releases",
      line: `fleetfed release hold${held ? " --off" : ""}`,
      command: "release.hold",
      given: () => ({ held: held ? 0 : 1 }),
      done: held ? "This hold has ended." : "Only operators release versions now.",
    }),
  ];
  fill(section.querySelector(".buttons"), mayAct() ? buttons.filter(Boolean) : []);
}

function gateResult({ comparison }) {
  if (!comparison) return "";
  const text = (score) => Number(score.toPrecision(4));
  const release = `release ${comparison.release_version} scored ${text(comparison.release)}`;
  const original = comparison.original == null ? "" : ` The original file scored ${text(comparison.original)}.`;
  return `Its ${comparison.metric} was ${text(comparison.candidate)}, and ${release} on the same examples.${original}`;
}

function releaseSchedule(every) {
  if (!every) return "Automatic releases are on.";
  const when = every === 1 ? "after every round" : `every ${number(every)} versions and at the end of a run`;
  return `A version is released automatically ${when}, unless it scores worse.`;
}

function rolloutItem({ version, rollout: { received, devices, truncated } }) {
  const canList = received < devices && !shown.saved;
  return element(
    "li",
    {},
    element("progress", { value: received, max: devices || 1, "aria-hidden": "true" }),
    `Version ${version}: received by ${number(received)} of ${plural(devices, "device")}`,
    truncated ? ". A gateway has more devices than it can list." : null,
    canList ? element("button", { class: "small", onclick: listDevicesBehind }, "List the others") : null,
  );
}

function heldBack(release) {
  const count = Object.values(release.held_back).reduce((sum, each) => sum + each, 0);
  return count ? `, and held back by ${plural(count, "device")}` : "";
}

/** The tags that say who uses a version. */
function usesOf(version, isLatest) {
  const isReleased = releaseIn("active")?.version === version;
  return [isReleased && "released", releaseIn("canary")?.version === version && "canary", isLatest && "training"];
}

const releaseButton = (version) =>
  commandButton({
    label: "Release",
    line: `fleetfed release promote ${version}`,
    command: "release.promote",
    given: () => ({ version }),
    done: `Applications get version ${version}.`,
    sure: `Release version ${version}?`,
    kind: "small",
  });
