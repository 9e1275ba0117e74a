/* Previews a schedule's next runs as the user types, with the same request as the "Preview" button. */
"use strict";

(() => {
    const form = document.getElementById("dhara-schedule-form");
    const PAUSE = 400;
    let timer = 0;
    let asked = 0;

    async function preview() {
        const mine = ++asked;
        const body = new FormData(form);
        body.set("preview", "1");
        try {
            const response = await fetch(location.href, { method: "POST", body });
            const page = new DOMParser().parseFromString(await response.text(), "text/html");
            const fresh = page.getElementById("dhara-preview");
            if (fresh && mine === asked) {
                document.getElementById("dhara-preview").replaceChildren(...fresh.childNodes);
            }
        } catch {
            /* The user can still press "Preview". */
        }
    }

    function later() {
        clearTimeout(timer);
        timer = setTimeout(preview, PAUSE);
    }

    form.addEventListener("input", later);
    form.addEventListener("change", later);
})();
