/* As the user types, previews a schedule's next runs and shows the parameters of the chosen function. It sends the same
   request as the "Preview" button. */
"use strict";

(() => {
    const form = document.getElementById("dhara-preview").closest("form");
    const PAUSE = 400;
    let timer = 0;
    let asked = 0;

    function replace(id, page) {
        const fresh = page.getElementById(id);
        if (fresh) {
            document.getElementById(id).replaceChildren(...fresh.childNodes);
        }
    }

    async function preview() {
        const mine = ++asked;
        const body = new FormData(form);
        body.set("preview", "1");
        try {
            const response = await fetch(location.href, { method: "POST", body });
            const page = new DOMParser().parseFromString(await response.text(), "text/html");
            if (mine !== asked) {
                return;
            }
            replace("dhara-preview", page);
            if (body.get("function") !== body.get("arguments_of")) {
                replace("dhara-schedule-arguments", page);
            }
        } catch {
            /* The user can still press "Preview". */
        }
    }

    function later(event) {
        clearTimeout(timer);
        timer = setTimeout(preview, event.target.name === "function" ? 0 : PAUSE);
    }

    form.addEventListener("input", later);
    form.addEventListener("change", later);
})();
