// The chart of the rounds: a line for each kind of score, then the loss, then a device's bytes as bars.

const CHART = { height: 320, left: 44, right: 58, top: 8, scores: 166, lossTop: 186, loss: 236, bytes: 298 };
/** Rounds that the chart makes room for while there are fewer. */
const MIN_ROUNDS = 12;
/** Pixels of a bar below which nobody could tell two apart: then there are lines. */
const NARROWEST_BAR = 2;
/** The kinds of loss in a round's row. The chart shows the first that it finds. */
const LOSSES = { loss: "loss", holdout_loss: "held-out loss", training_loss: "training loss" };

function drawRounds() {
  const rows = shown.rounds;
  if (!rows.length) {
    fill(byId("plot"), element("p", { class: "empty" }, "The first round will appear here."));
    return;
  }
  const chart = measured(rows);
  const latest = rows.findLast((row) => row.version);
  const reached = `${chart.metric} ${scoreText(latest && scoreOf(latest))}`;
  const label = `${plural(rows.length, "round")}; ${reached}. Use the arrow keys to inspect each round.`;
  const drawing = shape("svg", {
    viewBox: `0 0 ${chart.width} ${CHART.height}`,
    height: CHART.height,
    "aria-hidden": "true",
  });
  drawing.append(
    ...scoreLines(chart),
    ...byteBars(chart),
    ...roundNumbers(chart),
    ...heldOutCurve(chart),
    ...scoreCurve(chart),
    ...lossCurve(chart),
    ...newRuns(chart),
    ...abortedRounds(chart),
  );
  const lossLegend = byId("rounds").querySelector(".legend .loss");
  lossLegend.hidden = !chart.loss;
  lossLegend.textContent = LOSSES[chart.loss] ?? "";
  byId("rounds").querySelector(".legend .new-run").hidden = !rows.some((row) => row.changed_settings);
  byId("metric").textContent = chart.curves[0]?.heldOut ? `held-out ${chart.metric}` : chart.metric;
  byId("rounds").querySelector(".legend .held-out").hidden = chart.curves.length < 2;
  fill(byId("plot"), element("div", { tabindex: 0, role: "img", "aria-label": label }, drawing));
  tellRounds(byId("plot").firstElementChild, drawing, chart);
}

/** Where everything goes: `x` of a round's index, `y` of a score, height of a `bar` for so many bytes. */
function measured(rows) {
  const scores = rows.map(scoreOf);
  const metric = scores.findLast(Boolean)?.metric ?? "accuracy";
  // Validation and held-out scores come from different examples, so each kind has its own line.
  const curves = [false, true].map((heldOut) => ({
    heldOut,
    values: rows.map((row) => row[heldOut ? `holdout_${metric}` : metric] ?? null),
  })).filter(({ values }) => values.some((value) => value !== null));
  const known = curves.flatMap(({ values }) => values).filter((value) => value !== null);
  const isPercent = isFraction(metric);
  const least = Math.min(...known, isPercent ? 0.9 : 0);
  const greatest = isPercent ? 1 : Math.max(...known, 0);
  const step = roundStep((greatest - least) / 5 || 0.1);
  const low = Math.floor(least / step + 1e-9) * step;
  const high = Math.ceil(greatest / step - 1e-9) * step || step;
  const most = Math.max(1, ...rows.map((row) => Math.max(row.update_bytes || 0, row.patch_bytes || 0)));
  const width = byId("plot").clientWidth || 600;
  const slot = (width - CHART.left - CHART.right) / Math.max(rows.length, MIN_ROUNDS);
  const barRoom = CHART.bytes - CHART.loss - 18;
  return {
    rows,
    metric,
    curves,
    loss: Object.keys(LOSSES).find((name) => rows.some((row) => typeof row[name] === "number")),
    step,
    low,
    high,
    most,
    width,
    slot,
    x: (index) => CHART.left + slot * (index + 0.5),
    y: (value) => CHART.top + ((CHART.scores - CHART.top) * (high - value)) / (high - low || 1),
    bar: (bytes) => (bytes ? Math.max(1.5, (barRoom * bytes) / most) : 0),
  };
}

/** The next larger number of 1, 2 and 5 times a power of ten. */
function roundStep(least) {
  const power = 10 ** Math.floor(Math.log10(least));
  return [1, 2, 5, 10].map((factor) => factor * power).find((step) => step >= least * 0.999);
}

function scoreLines({ metric, step, low, high, width, y }) {
  const lines = [];
  for (let value = low; value <= high + step / 100; value += step) {
    const name = isFraction(metric) ? `${Math.round(100 * value)}%` : `${+value.toPrecision(3)}`;
    lines.push(
      shape("line", { class: "grid", x1: CHART.left, x2: width - CHART.right, y1: y(value), y2: y(value) }),
    );
    lines.push(shape("text", { x: CHART.left - 8, y: y(value) + 4, "text-anchor": "end" }, name));
  }
  return lines;
}

function byteBars({ rows, slot, most, width, x, bar }) {
  const base = CHART.bytes;
  const kinds = [["sent", "update_bytes", -1], ["received", "patch_bytes", 0]];
  const wide = Math.min(9, slot * 0.36);
  const drawn = kinds.flatMap(([kind, name, side]) => {
    if (wide < NARROWEST_BAR) {
      const points = rows.map((row, index) => `${x(index).toFixed(1)},${(base - bar(row[name])).toFixed(1)}`);
      return [shape("polyline", { class: `${kind} trace`, points: points.join(" ") })];
    }
    return rows.map((row, index) =>
      shape("rect", {
        class: kind,
        x: x(index) + side * wide + 0.5,
        width: wide - 1,
        y: base - bar(row[name]),
        height: bar(row[name]),
        rx: 1,
      })
    );
  });
  const ground = shape("line", {
    class: "grid",
    x1: CHART.left,
    x2: width - CHART.right,
    y1: base,
    y2: base,
  });
  return [
    ground,
    ...drawn,
    shape("text", { x: width - CHART.right + 8, y: base - bar(most) + 4 }, size(most)),
  ];
}

function roundNumbers({ rows, slot, x }) {
  const every = Math.ceil(34 / slot);
  return rows
    .map((row, index) =>
      shape("text", { x: x(index), y: CHART.height - 4, "text-anchor": "middle" }, row.round)
    )
    .filter((_, index) => index % every === 0);
}

const pointsOf = (values, { x, y }) => values.flatMap((value, index) => (value === null ? [] : [[x(index), y(value)]]));

const trace = (kind, points) =>
  shape("polyline", {
    class: `${kind} trace`,
    points: points.map((point) => point.map((each) => each.toFixed(1)).join(",")).join(" "),
  });

/** The main line: the validation scores, or the held-out ones of a fleet without a validation set. */
function scoreCurve(chart) {
  if (!chart.curves.length) return [];
  const [{ values }] = chart.curves;
  const points = pointsOf(values, chart);
  const [left, top] = points.at(-1);
  const last = { metric: chart.metric, value: values.findLast((value) => value !== null) };
  return [
    trace("score", points),
    shape("circle", { class: "score", cx: left, cy: top, r: 4.5 }),
    shape("text", { class: "last", x: left + 9, y: top + 4 }, valueText({ ...last, inPercent: false })),
  ];
}

const heldOutCurve = (chart) => chart.curves.slice(1).map(({ values }) => trace("held-out", pointsOf(values, chart)));

/** The loss has its own band and scale. */
function lossCurve({ rows, loss, width, x }) {
  if (!loss) return [];
  const values = rows.map((row) => row[loss] ?? null);
  const known = values.filter((value) => value !== null);
  const low = Math.min(0, ...known);
  const high = Math.max(...known);
  const y = (value) => CHART.loss - ((CHART.loss - CHART.lossTop) * (value - low)) / (high - low || 1);
  const points = pointsOf(values, { x, y });
  const [left, top] = points.at(-1);
  const scale = [low, high].map((value) =>
    shape("text", { x: CHART.left - 8, y: y(value) + 4, "text-anchor": "end" }, lossText(value))
  );
  return [
    shape("line", { class: "grid", x1: CHART.left, x2: width - CHART.right, y1: CHART.loss, y2: CHART.loss }),
    ...scale,
    trace("loss", points),
    shape("circle", { class: "loss", cx: left, cy: top, r: 3 }),
    shape("text", { x: left + 9, y: top + 4 }, lossText(known.at(-1))),
  ];
}

const lossText = (value) => (Math.abs(value) < 1e4 ? `${+value.toPrecision(3)}` : value.toExponential(0));

/** A line before each round that has other settings than the one before it. */
function newRuns({ rows, x }) {
  return rows.flatMap((row, index) => {
    if (!row.changed_settings) return [];
    const left = x(index - 0.5);
    return [shape("line", { class: "new-run", x1: left, x2: left, y1: CHART.top, y2: CHART.bytes })];
  });
}

function abortedRounds({ rows, x }) {
  return rows.flatMap((row, index) =>
    row.outcome !== "aborted"
      ? []
      : [shape("text", { class: "aborted", x: x(index), y: CHART.scores - 4, "text-anchor": "middle" }, "×")]
  );
}

// --- What a round was, for the mouse, a finger and the arrow keys ----------------------------------------------------

function tellRounds(plot, drawing, { rows, slot, x, width }) {
  const mark = shape("line", { class: "mark", y1: CHART.top, y2: CHART.bytes });
  let at = rows.length;
  const tell = (index) => {
    at = Math.max(0, Math.min(rows.length - 1, index));
    mark.setAttribute("x1", x(at));
    mark.setAttribute("x2", x(at));
    drawing.append(mark);
    const { left, top } = plot.getBoundingClientRect();
    showTip(roundLines(rows[at]), { left: left + x(at), top: top + 60 });
  };
  const end = () => {
    mark.remove();
    hideTip();
  };
  plot.addEventListener("pointermove", (event) => {
    const scale = width / plot.clientWidth;
    tell(Math.floor(((event.clientX - plot.getBoundingClientRect().left) * scale - CHART.left) / slot));
  });
  plot.addEventListener("pointerleave", end);
  plot.addEventListener("blur", end);
  plot.addEventListener("keydown", (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!step) return;
    event.preventDefault();
    tell(at + step);
    readOut(roundLines(rows[at]).filter(Boolean).join(", "));
  });
}

function roundLines(row) {
  const [validated, heldOut] = [scoreOn(row, false), scoreOn(row, true)];
  const losses = Object.keys(LOSSES).filter((name) => typeof row[name] === "number");
  return [
    `Round ${row.round}: ${row.version ? `version ${row.version}` : row.outcome}`,
    validated && `${validated.metric} ${scoreText(validated, 2)}`,
    heldOut && `held-out ${heldOut.metric} before the round ${scoreText(heldOut, 2)}`,
    `${plural(row.contributors ?? 0, "device")}, ${(row.seconds ?? 0).toFixed(1)} s`,
    row.update_bytes && `a device sent ${size(row.update_bytes)}, received ${size(row.patch_bytes)}`,
    ...losses.map((name) => `${LOSSES[name]} ${lossText(row[name])}`),
    row.changed_settings && `new settings: ${row.changed_settings.join(", ")}`,
    row.reason,
  ];
}
