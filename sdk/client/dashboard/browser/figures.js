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
  const [latest, before] = shown.versions.map((version) => scoreOf(version.metrics));
  if (!latest) return earlierScoreFigure();
  const name = capital(latest.metric);
  if (!isComparable(latest, before)) {
    return figure(name, valueText(latest), "of the latest version", baselineText(latest));
  }
  const step = latest.value - before.value;
  const better = isFraction(latest.metric) ? step >= 0 : step <= 0;
  const change = isFraction(latest.metric)
    ? `${Math.abs(100 * step).toFixed(1)} points`
    : Math.abs(step).toPrecision(2);
  const arrow = element("span", { class: better ? "better" : "worse" }, `${step >= 0 ? "▲" : "▼"} ${change}`);
  return figure(name, valueText(latest), arrow, " since the previous version", baselineText(latest));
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
