// Names what the form of a bulk retry does. After a change of the step, it only leads to another confirmation.
"use strict";

const field = document.getElementById("field-step");
const [button, retryAll] = field.form.querySelectorAll("button");
const label = button.textContent;

function nameButtons() {
  const isConfirmed = field.value === field.defaultValue;
  const otherwise = field.value ? "Check this step" : "Check a plain retry";
  button.textContent = isConfirmed ? label : otherwise;
  if (retryAll) retryAll.hidden = !isConfirmed;
}

field.addEventListener("input", nameButtons);
addEventListener("pageshow", nameButtons); // the browser's Back restores a typed step
