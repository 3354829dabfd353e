// The last round's confusion matrix, and its metrics per class and per site.

/** The number of shades in the confusion matrix; page.css has a class for each. */
const SHADES = 5;

function drawClasses() {
  const { class_names: given = [], validation, holdout, sites = {}, sites_total: total = 0 } = shown.metrics ?? {};
  const found = [validation, holdout].find((each) => each?.per_class.support);
  const hasSites = total > 1;
  byId("classes").hidden = !found && !hasSites;
  const source = found?.devices ? `held-out examples of ${plural(found.devices, "device")}` : "validation set";
  const noise = found?.noise ? `, with DP noise of ${(100 * found.noise).toFixed(1)} %` : "";
  byId("classes-source").textContent = found ? `version ${found.version}, ${source}${noise}` : "";
  const names = found?.per_class.support.map((_, index) => given[index] ?? `${index}`);
  fill(
    byId("classes-tables"),
    found?.matrix.length ? matrixTable(found, names) : null,
    found ? classTable(found, names) : null,
    hasSites ? siteTable(sites, total) : null,
  );
}

/** A table that scrolls by itself. Each row is its name, then its cells. */
function namedTable(caption, heads, rows, kind) {
  const head = heads.map((name, index) => element("th", { scope: "col", class: index ? "number" : null }, name));
  const body = rows.map(([name, ...cells]) => element("tr", {}, element("th", { scope: "row" }, name), cells));
  const parts = [element("caption", {}, caption), element("thead", {}, element("tr", {}, head)), element("tbody", {}, body)];
  const box = { class: "scroll", tabindex: 0, role: "group", "aria-label": caption };
  return element("div", box, element("table", { class: kind }, parts));
}

/** A count, or with DP noise a fraction of all. */
const countText = (value, found) => (found.noise ? `${(100 * value).toFixed(1)} %` : number(value));

const metricCell = (metric, value) =>
  element("td", { class: "number" }, scoreText(typeof value === "number" ? { metric, value } : null));

function matrixTable(found, names) {
  const rows = found.matrix.map((counts, index) => {
    // The shade is the share of the row, so that rare classes stand out too.
    const all = counts.reduce((sum, count) => sum + count, 0) || 1;
    const cell = (count) =>
      element("td", { class: `number shade-${Math.ceil((SHADES - 1) * count / all)}` }, countText(count, found));
    return [names[index], ...counts.map(cell)];
  });
  return namedTable("Confusion matrix", ["true \\ predicted", ...names], rows, "matrix");
}

function classTable(found, names) {
  const { support, ...columns } = found.per_class;
  const metrics = FRACTIONS.filter((metric) => metric in columns);
  const rows = names.map((name, index) => [
    name,
    element("td", { class: "number" }, countText(support[index], found)),
    ...metrics.map((metric) => metricCell(metric, columns[metric][index])),
  ]);
  return namedTable("Per class", ["class", "support", ...metrics], rows);
}

function siteTable(sites, total) {
  const metrics = [...new Set(Object.values(sites).flatMap((site) => Object.keys(site.values)))];
  const rows = Object.entries(sites).map(([name, site]) => [
    name,
    element("td", { class: "number" }, number(site.devices)),
    ...metrics.map((metric) => metricCell(metric, site.values[metric])),
  ]);
  const some = rows.length < total ? ` (${rows.length} of ${number(total)})` : "";
  return namedTable(`Per site, on held-out examples${some}`, ["site", "devices", ...metrics], rows);
}
