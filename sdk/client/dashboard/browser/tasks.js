// The tasks of a fleet that trains several models. The rest of the page shows one of them.

function drawTasks() {
  byId("tasks").hidden = !shown.tasks.length;
  const heads = ["Task", "State", "Round", "Version", "Devices"].map((name) => element("th", { scope: "col" }, name));
  const rows = shown.tasks.map((task) =>
    element(
      "tr",
      {},
      element("th", { scope: "row" }, task.name),
      [task.state, task.round, task.version, task.devices].map((value) => element("td", {}, value)),
      element("td", {}, task.name === shown.task ? "shown here" : taskLink(task.name)),
    )
  );
  fill(
    byId("tasks").querySelector("table"),
    element("thead", {}, element("tr", {}, heads, element("td"))),
    element("tbody", {}, rows),
  );
}

/** A link to another task's page. A saved copy has no server, so it shows the command. */
function taskLink(name) {
  if (shown.saved) return commandLine(`fleetfed dashboard --task ${name}`);
  return element("a", { href: `?task=${encodeURIComponent(name)}${location.hash}` }, `Show ${name}`);
}
