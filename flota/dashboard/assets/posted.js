// For an error page that answers a form. Going back to it or reloading it opens the form's page, and submits nothing.
"use strict";
history.replaceState(null, "", document.currentScript.dataset.page);
