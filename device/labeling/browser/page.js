// Label one input at a time. The page knows nothing of the model's answers.

const KEYS = "0123456789abcdefghijklmnopqrstuvwxyz";
const MAX_SHOWN_CLASSES = 72;
const REQUEST_SECONDS = 60;
const CONFLICT = 409;

let state = { classes: [], inputs: [], wanted: 0 };
let keys = [];
let current = null;
let isVisible = false;
let isBusy = false;
let isWaiting = false;
/** The inputs that were skipped or reviewed, and the steps that can be undone. */
const passed = new Set();
const steps = [];

async function call(method, path, query = {}, body = undefined) {
  const headers = { "X-Token": location.hash.slice(1) };
  const response = await fetch(`${path}?${new URLSearchParams(query)}`, { method, headers, body }).catch(() => {
    throw new Error("the device does not answer. Check that the command and the tunnel still run");
  });
  if (!response.ok) throw new Error(await response.text(), { cause: response.status });
  return response.json();
}

function say(text, hasFailed = false) {
  byId("said").textContent = text;
  byId("said").classList.toggle("failed", hasFailed);
}

/** Run one action at a time, so that a quick second key cannot label an input that nobody has seen. */
async function act(action) {
  if (isBusy) return;
  isBusy = true;
  document.body.ariaBusy = "true";
  await action().catch((error) => say(error.message, true));
  isBusy = false;
  document.body.ariaBusy = "false";
}

const isReviewing = () => byId("mode").value !== "";

function queue() {
  const mode = byId("mode").value;
  const isShown = ({ label }) => (mode === "" ? label === null : label !== null && (mode === "all" || +mode === label));
  return state.inputs.filter((input) => isShown(input) && !passed.has(input.id));
}

async function show(input = queue()[0]) {
  let drawn = element("p", {}, nothingLeft());
  isVisible = false;
  try {
    if (input) drawn = (await call("GET", "view", { id: input.id })).flatMap(draw);
    isVisible = Boolean(input);
  } catch (error) {
    drawn = element("p", {}, error.message);
  }
  current = input;
  fill(byId("input"), drawn);
  showControls();
}

function nothingLeft() {
  if (isReviewing()) return "No more labels to review.";
  if (state.inputs.some(({ label }) => label === null)) return "Only skipped inputs are left. Reload to see them again.";
  return "No input is waiting. Let the application run, and reload this page later.";
}

function matches() {
  const words = byId("search").value.trim().toLowerCase();
  const found = state.classes.filter(({ name }) => name.toLowerCase().includes(words));
  return found.sort((a, b) => (b.name.toLowerCase() === words) - (a.name.toLowerCase() === words));
}

function showControls() {
  const total = state.classes.reduce((sum, { count }) => sum + count, 0);
  const missing = state.wanted - total;
  byId("needed").textContent = `${total} labeled, ${missing > 0 ? `${missing} more needed` : "enough to train"}`;
  byId("position").textContent = `${queue().length} left`;
  byId("undo").disabled = !steps.length;
  byId("skip").disabled = !current;
  const found = matches();
  const buttons = found.slice(0, MAX_SHOWN_CLASSES).map(({ name, count, index }) => {
    const isChosen = current?.label === index;
    const attributes = { class: isChosen && "main", "aria-pressed": isChosen && "true", disabled: !isVisible && "" };
    return element(
      "button",
      { ...attributes, "aria-label": name, "aria-keyshortcuts": keys[index], onclick: () => act(() => label(index)) },
      keys[index] && element("kbd", {}, keys[index]),
      element("span", {}, name),
      element("small", { title: "Labels so far" }, count || ""),
    );
  });
  const more = found.length - buttons.length;
  fill(byId("classes"), buttons, more ? element("p", {}, `${more} more. Search for them.`) : null);
}

async function load() {
  state = await call("GET", "state");
  state.classes.forEach((each, index) => (each.index = index));
  // A class that is named "1" must have the key 1, whatever its index.
  const own = state.classes.map(({ name }) => name.toLowerCase());
  const free = [...KEYS].filter((key) => !own.includes(key));
  keys = own.map((name, index) => (name.length === 1 && own.indexOf(name) === index ? name : free.shift()));
  byId("model").textContent = state.model;
  byId("request").hidden = !state.canRequest;
  const choices = state.classes.map(({ name, index }) => [index, `Review: ${name}`]);
  const options = [["", "Unlabeled inputs"], ["all", "Review all labels"], ...choices];
  if (!byId("mode").length) fill(byId("mode"), options.map(([value, text]) => element("option", { value }, text)));
}

async function save(id, index) {
  const input = state.inputs.find((each) => each.id === id);
  if (!input) throw new Error("this input is no longer there");
  if (input.label !== index) await call("POST", "label", { id, label: index, before: input.label });
  if (input.label !== null) state.classes[input.label].count--;
  if (index !== null) state.classes[index].count++;
  input.label = index;
  return input;
}

async function label(index) {
  if (!isVisible) return;
  const { id, label: before } = current;
  // A button that kept the focus would give the next input its class at Enter or the space bar.
  document.activeElement.blur();
  try {
    await save(id, index);
  } catch (error) {
    if (error.cause === CONFLICT) await load().then(() => show());
    throw error;
  }
  if (isReviewing()) passed.add(id);
  steps.push({ id, before });
  byId("search").value = "";
  say(`Saved as ${state.classes[index].name}.`);
  await show();
}

async function skip() {
  if (!current) return;
  passed.add(current.id);
  steps.push({ id: current.id, before: current.label });
  say("Skipped.");
  await show();
}

async function undo() {
  if (!steps.length) return;
  const { id, before } = steps.pop();
  passed.delete(id);
  await show(await save(id, before));
  say("Undone.");
}

async function showAdded(id) {
  byId("mode").value = "";
  say("Now choose its class.");
  await show(state.inputs.find((input) => input.id === id));
}

async function addFile() {
  const [file] = byId("file").files;
  byId("file").value = "";
  const id = await call("POST", "file", { name: file.name }, file);
  state.inputs.unshift({ id, label: null });
  await showAdded(id);
}

async function requestInput() {
  await load();
  say("Waiting for the next input of the application, which must be running. Any key or tap cancels.");
  await call("POST", "request", { wanted: true });
  isWaiting = true;
  for (let waited = 0; isWaiting && waited < 2 * REQUEST_SECONDS; waited++) {
    await new Promise((resolve) => setTimeout(resolve, 500));
    const known = new Set(state.inputs.map(({ id }) => id));
    await load();
    // A requested input comes first.
    const [first] = state.inputs;
    if (first?.label === null && !known.has(first.id)) return showAdded(first.id);
  }
  await call("POST", "request", { wanted: false });
  say("The application has offered no input.");
}

function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || event.repeat || event.target.matches("select")) return;
  if (event.target === byId("search")) {
    const [first] = matches();
    if (event.key === "Enter" && first && byId("search").value) act(() => label(first.index));
    if (event.key === "Enter" || event.key === "Escape") byId("search").blur();
    return;
  }
  const index = keys.indexOf(event.key.toLowerCase());
  if (event.key === "/") byId("search").focus();
  else if (event.key === "Backspace" || event.key === "ArrowLeft") act(undo);
  else if (event.key === "ArrowRight") act(skip);
  else if (event.key === " " && event.target === document.body) document.querySelector("audio")?.play();
  else if (index >= 0) act(() => label(index));
  else return;
  event.preventDefault();
}

document.addEventListener("keydown", onKey);
for (const name of ["keydown", "pointerdown"]) document.addEventListener(name, () => (isWaiting = false));
// After a click, the space bar must play the sound, and not press that button again.
document.addEventListener("mousedown", (event) => event.target.closest("button") && event.preventDefault());
byId("undo").onclick = () => act(undo);
byId("skip").onclick = () => act(skip);
byId("search").oninput = showControls;
byId("request").onclick = () => act(requestInput);
byId("choose").onclick = () => byId("file").click();
byId("file").onchange = () => act(addFile);
byId("mode").onchange = () => {
  passed.clear();
  byId("mode").blur();
  act(() => load().then(() => show()));
};
// A new token changes only the fragment, which loads nothing.
onhashchange = () => location.reload();
act(() => load().then(() => show()));
