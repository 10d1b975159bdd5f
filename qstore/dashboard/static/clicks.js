// After a quick answer, the second click of a double click would press a button of the new page.
"use strict";

addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("form[method=post] button")) event.preventDefault();
});
