// Draw an input.

const drawers = { picture: drawPicture, plot: drawPlot, row: drawRow };

function draw(view) {
  const sound = view.wav && element("audio", { controls: "", autoplay: "", src: `data:audio/wav;base64,${view.wav}` });
  return [drawers[view.kind](view), sound, view.name && element("p", {}, view.name)].flat();
}

function drawPicture({ width, height, bytes }) {
  const values = atob(bytes);
  const channels = values.length / (width * height);
  const image = new ImageData(width, height);
  for (let index = 0; index < image.data.length; index++) {
    const color = index % 4;
    image.data[index] = color === 3 ? 255 : values.charCodeAt((index >> 2) * channels + (color % channels));
  }
  const canvas = element("canvas", { width, height, role: "img", "aria-label": "Picture", class: width < 64 && "coarse" });
  canvas.getContext("2d").putImageData(image, 0, 0);
  return canvas;
}

/** Named channels may have different units, so each gets its own scale. */
function drawPlot({ lines, names, wav }) {
  const range = (values) => [Math.min(...values), Math.max(...values)];
  // Silence must not look loud.
  const common = range([...lines.flat(), ...(wav ? [-0.25, 0.25] : [])]);
  const legend = [];
  const drawn = lines.map((line, index) => {
    const [low, high] = names.length ? range(line) : common;
    const points = line.map((value, x) => `${x / (line.length - 1 || 1)},${(high - value) / (high - low || 1)}`);
    const text = `${names[index] ?? ""} ${range(line).map((value) => +value.toPrecision(3)).join(" to ")}`;
    legend.push(element("span", { class: `line-${index % 6}` }, text));
    return shape("polyline", { class: `line-${index % 6}`, points: points.join(" ") });
  });
  const attributes = { viewBox: "0 -0.05 1 1.1", preserveAspectRatio: "none", role: "img", "aria-label": "Plot" };
  return [shape("svg", attributes, drawn), wav ? null : element("p", {}, legend)];
}

function drawRow({ values }) {
  const rows = values.map(([name, value]) => element("tr", {}, element("td", {}, name), element("th", {}, value)));
  return element("table", {}, rows);
}
