// The tooltip.

/** Show lines beside an element or the mouse. */
function showTip(lines, { left, top }) {
  const tip = byId("tip");
  tip.textContent = lines.filter(Boolean).join("\n");
  tip.hidden = false;
  tip.style.left = `${Math.max(8, Math.min(left + 14, innerWidth - tip.offsetWidth - 8))}px`;
  tip.style.top = `${Math.max(8, top - tip.offsetHeight - 12)}px`;
}

function hideTip() {
  byId("tip").hidden = true;
}
