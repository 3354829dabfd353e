// What happens now, what holds it up, and what needs somebody.

const OPEN = ["opening", "collecting", "stepping"];
const MAX_TROUBLE = 5;
let wantedRounds = 20;
let drawnActions = "";

function drawNow() {
  const { title, run, doing, waits, stage, part } = shown.headline;
  byId("title").textContent = title;
  byId("run").textContent = run;
  fill(byId("doing"), withCommands(doing));
  fill(byId("waits"), withCommands(waits));
  byId("progress").setAttribute("aria-valuenow", Math.round(100 * part));
  byId("progress").firstElementChild.style.width = `${100 * part}%`;
  fill(
    byId("stages"),
    shown.stages.map((name, index) => element("li", { "aria-current": index === stage && "step" }, name)),
  );
  // The table of versions offers to roll back only then.
  document.body.classList.toggle("busy", OPEN.includes(shown.status?.state));
  drawActions();
}

/** Draw the buttons, unless they are the same: somebody may be about to press one. */
function drawActions() {
  const { state, pausing, made, rounds, nothing_to_train } = shown.status ?? {};
  const left = !rounds || made < rounds;
  const key = JSON.stringify([state, pausing, left, nothing_to_train, mayAct()]);
  if (key === drawnActions) return;
  drawnActions = key;
  const hasActions = state && !(nothing_to_train && state === "idle");
  fill(byId("actions"), mayAct() && hasActions ? actions(state, pausing, left) : []);
}

function actions(state, pausing, left) {
  if (OPEN.includes(state) || state === "waiting") {
    return [pausing ? resumeButton() : pauseButton(), state === "collecting" ? abortButton() : null];
  }
  if (state === "no_model") return [];
  return [
    state === "paused" && left ? resumeButton() : null,
    startButton(state === "paused" && left ? "" : "main"),
  ];
}

const pauseButton = () =>
  commandButton({
    label: "Pause",
    line: "fleetfed round pause",
    command: "round.pause",
    done: "Rounds are paused. An open round still finishes.",
  });

const resumeButton = () =>
  commandButton({
    label: "Resume",
    line: "fleetfed round resume",
    command: "round.resume",
    done: "Rounds have resumed.",
    kind: "main",
  });

const abortButton = () =>
  commandButton({
    label: "Abort round",
    line: "fleetfed round abort",
    command: "round.abort",
    done: "The round is aborted, and rounds are paused.",
    sure: "Abort this round?",
    kind: "danger",
  });

function startButton(kind) {
  const line = () => `fleetfed round start --rounds ${wantedRounds}`;
  const made = commandButton({
    label: "Start rounds",
    line: line(),
    command: "round.start",
    given: () => ({ rounds: wantedRounds }),
    done: "Rounds begin.",
    kind,
  });
  const write = (event) => {
    wantedRounds = Math.max(1, Math.floor(event.target.value) || 1);
    made.querySelector("code").replaceWith(commandLine(line()));
  };
  const attributes = {
    type: "number",
    min: 1,
    max: 1000000,
    value: wantedRounds,
    "aria-label": "Number of rounds",
  };
  made.prepend(element("input", { ...attributes, oninput: write }));
  return made;
}

// --- What needs somebody ---------------------------------------------------------------------------------------------

let toldTrouble = null;

function drawTrouble() {
  const first = shown.trouble.slice(0, MAX_TROUBLE);
  const more = shown.trouble.length - first.length;
  byId("trouble").hidden = !first.length;
  fill(
    byId("trouble").querySelector("ul"),
    first.map(troubleItem),
    more > 0 ? element("li", { class: "more" }, `and ${more} more`) : null,
  );
  const facts = shown.trouble.map((each) => each.what);
  const news = facts.find((fact) => toldTrouble && !toldTrouble.includes(fact));
  if (news) readOut(news);
  toldTrouble = facts;
}

function troubleItem({ what, why, severe, remedy }) {
  const words = element("p", {}, element("b", {}, what), " ", withCommands(why));
  return element("li", { class: severe && "severe" }, words, remedy && remedyOf(remedy));
}

function remedyOf({ line, label, command, arguments: given }) {
  if (!command || !mayAct()) return element("div", { class: "command" }, commandLine(line));
  return commandButton({
    label,
    line,
    command,
    given: () => given,
    done: "The change applies from the next round.",
    kind: "small",
  });
}
