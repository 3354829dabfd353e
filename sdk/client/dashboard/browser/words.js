// Numbers, sizes and times as people read them.

function size(bytes) {
  const units = ["B", "kB", "MB", "GB"];
  const scale = bytes < 1000 ? 0 : Math.min(3, Math.floor(Math.log10(bytes) / 3));
  return `${(bytes / 1000 ** scale).toFixed(scale ? 1 : 0)} ${units[scale]}`;
}

// Made once: to make one for each number takes longer than to draw it.
const numbers = new Intl.NumberFormat("en");
const dates = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

const number = (value) => numbers.format(value);

const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

/** How long ago, in the largest unit. */
function span(milliseconds) {
  const seconds = Math.max(0, milliseconds / 1000);
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

/** An element that says how old something is, and is kept current by `updateAges`. */
function age(at) {
  return element(
    "time",
    { "data-at": at, datetime: new Date(at).toISOString(), title: dates.format(at) },
    span(now() - at),
  );
}

function updateAges() {
  for (const each of document.querySelectorAll("time[data-at]")) {
    each.textContent = span(now() - each.dataset.at);
  }
}

// --- Scores ----------------------------------------------------------------------------------------------------------

/** The metrics that lie between 0 and 1, of which higher is better. Of the others, lower is better. */
const FRACTIONS = ["accuracy", "balanced_accuracy", "precision", "recall", "f1", "iou", "auc"];
const isFraction = (metric) => FRACTIONS.includes(metric);

/** The score among named numbers: of the coordinator's validation set, else of the devices' held-out examples. */
const scoreOf = (named) => {
  const found = [scoreOn(named, false), scoreOn(named, true)].filter(Boolean);
  return found.find((score) => score.metric !== "loss") ?? found[0] ?? null;
};

function scoreOn(named, heldOut) {
  const monitor = named.monitor ?? shown.settings?.monitor;
  for (const metric of [monitor, "accuracy", "error", "f1", "loss"].filter(Boolean)) {
    const prefix = heldOut ? "holdout_" : "";
    const value = named[prefix + metric];
    const baseline = named[`${prefix}baseline_${metric}`];
    const inPercent = Boolean(named[`${prefix}${metric}_in_percent`]);
    if (typeof value === "number") return { metric, value, heldOut, baseline, inPercent };
  }
  return null;
}

/** Whether two scores measure the same thing on the same examples. */
const isComparable = (one, other) => one && one.metric === other?.metric && one.heldOut === other.heldOut;

function valueText({ metric, value, inPercent }, digits = 1) {
  if (isFraction(metric)) return `${(100 * value).toFixed(digits)} %`;
  return `${+value.toPrecision(4)}${inPercent ? " % of range" : ""}`;
}

const baselineText = (score, digits = 1) =>
  typeof score.baseline === "number" ? ` (baseline ${valueText({ ...score, value: score.baseline }, digits)})` : "";

const scoreText = (score, digits = 1) => (score ? valueText(score, digits) + baselineText(score, digits) : "–");

const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
