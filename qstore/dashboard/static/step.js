// Names what the button of a bulk retry does. After a change of the step, it leads to another confirmation.
"use strict";

const field = document.getElementById("field-step");
const button = field.form.querySelector("button");
const label = button.textContent;

field.addEventListener("input", () => {
  const otherwise = field.value ? "Check this step" : "Check a plain retry";
  button.textContent = field.value === field.defaultValue ? label : otherwise;
});
