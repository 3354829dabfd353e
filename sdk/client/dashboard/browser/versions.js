// The versions of the model, latest first, and the way back to one.

const MAX_VERSIONS = 100;

function drawVersions() {
  const versions = shown.versions;
  const scores = versions.map((version) => scoreOf(version.metrics));
  const metric = scores.find(Boolean)?.metric ?? "accuracy";
  const values = scores.filter((score) => isComparable(score, scores[0])).map((score) => score.value);
  const best = isFraction(metric) ? Math.max(...values) : Math.min(...values);
  const latestBest = scores.findIndex((score) => isComparable(score, scores[0]) && score.value === best);
  byId("versions-count").textContent = versions.length
    ? `${plural(versions.length, "version")}, latest first`
    : "";
  const rows = versions.slice(0, MAX_VERSIONS).map((version, index) =>
    versionRow(version, {
      score: scores[index],
      isLatest: index === 0,
      isBest: index === latestBest && values.length > 1,
    })
  );
  const columns = [
    ["Version"],
    ["Made by"],
    [capital(metric), "number"],
    ["Devices", "number wide"],
    ["Patch", "number wide"],
    ["Age", "number wide"],
    ["", "promote"],
    ["", "back"],
  ];
  const heads = columns.map(([name, kind]) =>
    element(name ? "th" : "td", { class: kind, scope: name ? "col" : null }, name)
  );
  fill(
    byId("versions").querySelector("table"),
    element("thead", {}, element("tr", {}, heads)),
    element("tbody", {}, rows),
  );
}

function versionRow(version, { score, isLatest, isBest }) {
  const uses = usesOf(version.version, isLatest);
  const mayRelease = !uses.includes("released") && version.kept && mayAct();
  const tags = [...uses, isBest && "best"].filter(Boolean).map((tag) =>
    element("span", { class: "tag" }, tag)
  );
  const parent = version.parent && version.round
    ? element("span", { class: "wide" }, `, from version ${version.parent}`)
    : null;
  return element(
    "tr",
    {},
    element("th", { scope: "row" }, version.version, tags),
    element("td", { class: "origin" }, originOf(version), parent),
    element("td", { class: "number" }, scoreText(score, 2), score?.heldOut ? element("span", {}, " held out") : null),
    element("td", { class: "number wide" }, version.contributors || "–"),
    element("td", { class: "number wide" }, version.patch_bytes ? size(version.patch_bytes) : "–"),
    element("td", { class: "number wide" }, age(version.created)),
    element("td", { class: "promote" }, mayRelease ? releaseButton(version.version) : null),
    element(
      "td",
      { class: "back" },
      !isLatest && version.kept && mayAct() ? rollBackButton(version.version) : null,
    ),
  );
}

function originOf(version) {
  if (version.round) return `round ${version.round}`;
  return version.origin === "rollback"
    ? `rollback to version ${version.source}`
    : version.name || version.origin;
}

const rollBackButton = (version) =>
  commandButton({
    label: "Train from here",
    line: `fleetfed model rollback ${version}`,
    command: "model.rollback",
    given: () => ({ version }),
    done: `Training goes back to version ${version}. The release stays.`,
    sure: `Train from version ${version}?`,
    kind: "small",
  });
