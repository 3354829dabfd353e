// The four figures: score, devices, bytes, privacy.

function drawFigures() {
  fill(byId("figures"), [scoreFigure(), devicesFigure(), bytesFigure(), privacyFigure()]);
}

function figure(name, value, ...explanation) {
  return element(
    "div",
    { class: "card" },
    element("dt", {}, name),
    element("dd", { class: "value" }, value),
    element("dd", {}, explanation),
  );
}

function scoreFigure() {
  const release = releaseIn("active");
  if (release?.comparison) return releaseFigure(release);
  const [latest, before] = shown.versions.map((version) => scoreOf(version.metrics));
  if (!latest) return earlierScoreFigure();
  const name = capital(latest.metric);
  if (!isComparable(latest, before)) {
    return figure(name, valueText(latest), "of the latest version", baselineText(latest));
  }
  const arrow = changeArrow(latest.metric, latest.value - before.value);
  return figure(name, valueText(latest), arrow, " since the previous version", baselineText(latest));
}

/** The examples change over time, so only scores from one comparison show a gain. */
function releaseFigure({ version, comparison }) {
  const { metric, candidate, release, release_version, original } = comparison;
  const text = (value) => valueText({ metric, value, inPercent: scoreOf(shown.versions[0]?.metrics ?? {})?.inPercent });
  const [name, value] = original == null ? [`release ${release_version}`, release] : ["the original", original];
  const latest = shown.versions.find((each) => scoreOf(each.metrics));
  const score = latest && scoreOf(latest.metrics);
  return figure(
    capital(metric.replace("_", " ")),
    text(candidate),
    changeArrow(metric, candidate - value),
    ` for the release, version ${version}; ${name} has ${text(value)} on the same examples`,
    latest && latest.version !== version
      ? `. Measured separately, version ${latest.version} has ${score.metric.replace("_", " ")} ${scoreText(score)}`
      : "",
  );
}

function changeArrow(metric, step) {
  const better = isFraction(metric) ? step >= 0 : step <= 0;
  const change = isFraction(metric) ? `${Math.abs(100 * step).toFixed(1)} points` : Math.abs(step).toPrecision(2);
  return element("span", { class: better ? "better" : "worse" }, `${step >= 0 ? "▲" : "▼"} ${change}`);
}

/** Without a validation set, a version gets its score only in the next round. */
function earlierScoreFigure() {
  const scored = shown.versions.filter((version) => scoreOf(version.metrics));
  if (!scored.length) return figure("Accuracy", "No score yet", "no version has been evaluated");
  const [latest] = scored;
  const released = scored.find((each) => each.version === releaseIn("active")?.version);
  const score = scoreOf((released ?? latest).metrics);
  let source = released ? `of the release, version ${released.version}` : `of version ${latest.version}`;
  source += baselineText(score);
  if (released && released !== latest) {
    source += `; version ${latest.version} has ${scoreText(scoreOf(latest.metrics))}`;
  }
  return figure(capital(score.metric), valueText(score), source);
}

function devicesFigure() {
  const connected = shown.sites.filter(isConnected);
  const ready = connected.reduce((sum, site) => sum + site.ready, 0);
  const sites = connected.length === shown.sites.length
    ? plural(connected.length, "site")
    : `${connected.length} of ${plural(shown.sites.length, "site")}`;
  return figure("Devices ready", `${number(ready)} of ${number(shown.devices_total)}`, `${sites} connected`);
}

function bytesFigure() {
  const last = shown.rounds.findLast((round) => round.version);
  if (!last?.update_bytes) return figure("A device sends per round", "–", "known after the first round");
  const plain = shown.parameters ? `; ${size(4 * shown.parameters)} each without compression` : "";
  return figure(
    "A device sends per round",
    size(last.update_bytes),
    `receives ${size(last.patch_bytes)}${plain}`,
  );
}

function privacyFigure() {
  const { aggregation, privacy } = shown.settings;
  const mode = aggregation?.mode;
  // Before the first private round nothing is spent.
  const { epsilon_spent: epsilon = 0, delta = privacy?.delta, rounds_without_privacy: uncovered } = shown.privacy;
  if (privacy && uncovered) {
    return figure("Privacy", "No ε for the model", `${plural(uncovered, "round")} not covered`, threatModel());
  }
  if (privacy) {
    const spent = epsilon === null ? "∞" : epsilon.toFixed(2);
    return figure("Privacy spent", `ε ${spent} of ${privacy.epsilon}`, `with δ ${delta}`, threatModel());
  }
  const readers = {
    secure: ["Masked", "but whoever runs both gateway and coordinator can read them.", threatModel()],
    plain: ["Not masked", "so the servers can read them.", threatModel()],
  };
  return figure("Updates are", ...(readers[mode] ?? ["–", "known once the coordinator responds"]));
}

const threatModel = () =>
  element(
    "details",
    { open: Boolean(byId("figures").querySelector("details[open]")) },
    element("summary", {}, "Threat model"),
    withCommands("`docs/concepts/threat-model.md` lists the other limits."),
  );
