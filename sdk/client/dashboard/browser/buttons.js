// Buttons that ask the coordinator for something. Each has the command line below it that does the same.

/** Whether this page may change anything. */
const mayAct = () => !shown.saved && !shown.read_only;

/**
 * A button with its command line.
 *
 * `sure` is a question for what cannot be undone: the button asks it, and acts when it is pressed once more.
 */
function commandButton({ label, line, command, given = () => ({}), done, sure = "", kind = "" }) {
  const button = element("button", { class: kind }, label);
  const act = () => perform(button, command, given(), done);
  button.addEventListener("click", sure ? asksFirst(button, sure, act) : act);
  return element("div", { class: "command" }, button, commandLine(line));
}

/** A command line that a click copies. */
function commandLine(line) {
  const copy = async () => {
    const task = shown.tasks?.length && !line.includes("--task") ? ` --task ${shown.task}` : "";
    await navigator.clipboard?.writeText(line + task + (shown.config ? ` --config ${shown.config}` : ""));
    say("Copied.");
  };
  return element("code", { title: "Copy", onclick: copy }, line);
}

function asksFirst(button, question, act) {
  const label = button.textContent;
  const reset = () => {
    button.textContent = label;
    delete button.dataset.asked;
  };
  return () => {
    if ("asked" in button.dataset) {
      reset();
      act();
      return;
    }
    button.dataset.asked = "";
    button.textContent = question;
    readOut(`${question} Press again to confirm.`);
    setTimeout(reset, 5000);
  };
}

async function perform(button, command, given, done) {
  if (button.ariaBusy === "true") return;
  // Not disabled: that would take the focus from who works with the keyboard.
  button.ariaBusy = "true";
  try {
    const body = JSON.stringify({ command, arguments: given });
    const answer = await request("/command", { method: "POST", body });
    const { warnings = [] } = await answer.json();
    say([done, ...warnings.map((warning) => `Warning: ${warning}.`)].join(" "));
    await update();
  } catch (error) {
    say(error.message);
  } finally {
    button.ariaBusy = null;
  }
}

let silence = 0;

/** Tell screen readers what everybody else sees. */
function readOut(text) {
  byId("read-out").textContent = text;
}

/** Tell something for a few seconds. */
function say(text) {
  fill(byId("said"), withCommands(text));
  clearTimeout(silence);
  silence = setTimeout(() => (byId("said").textContent = ""), 6000);
}
